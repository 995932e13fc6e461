// The page: its frame, and which view it shows. The address says which one: #/group/NAME, #/transfers, ...
// All that is shown comes from the documents that the peer sends; see __init__.py beside this folder.

import { html, render, useEffect, useMemo, useRef, useState } from "/preact.js";
import { act, enter, follow } from "/peer.js";
import { Group, isKey } from "/group.js";
import { NewGroup, Settings, Trackers, Transfers } from "/views.js";
import { Icon, Speeds, Trouble, time, useAction } from "/parts.js";

const documents = new Map(); // by key, such as "file/boats/hull.iso"
const NOTHING = { down: 0, up: 0 };

function below(prefix) {
  const found = new Map();
  for (const [key, value] of documents) if (key.startsWith(prefix)) found.set(key.slice(prefix.length), value);
  return found;
}

/** The row of each file. Of several versions, the newest that is complete, or the one that arrives. */
function rowsByFile(files) {
  const rows = new Map();
  for (const row of below("transfer/").values()) {
    const name = `${row.group}/${row.name}`, known = rows.get(name), file = files.get(name);
    if (!known || !row.manifest_id || (file && row.manifest_id === file.manifest_id)) rows.set(name, row);
  }
  return rows;
}

function usePlace() {
  const read = () => decodeURIComponent(location.hash.slice(2));
  const [place, setPlace] = useState(read);
  useEffect(() => {
    const change = () => setPlace(read());
    addEventListener("hashchange", change);
    return () => removeEventListener("hashchange", change);
  }, []);
  return place;
}

const Message = ({ title, children }) => html`<div class="alone"><img src="/icon.svg" alt="" width="48" height="48"/><h1>${title}</h1>${children}</div>`;

/** A group of another cluster is shown by the page of that cluster's peer. */
function Elsewhere({ home, group }) {
  const [, error, run] = useAction();
  useEffect(() => { run(async () => location.replace(`${await act("page.open_cluster", { home })}/group/${encodeURIComponent(group)}`)); }, []);
  return html`<main><div class="title"><h2>${group}</h2></div>${error ? html`<${Trouble} error=${error}/>` : html`<p class="quiet" role="status">Opening…</p>`}</main>`;
}

function App({ refusal }) {
  const [line, setLine] = useState("opening"), [version, setVersion] = useState(0);
  const place = usePlace(), last = useRef(""); // the last group that was shown
  useEffect(() => {
    follow(({ put, gone }) => {
      for (const key in put) documents.set(key, put[key]);
      gone.forEach((key) => documents.delete(key));
      setVersion((before) => before + 1);
    }, setLine);
    const press = (event) => {
      const search = document.getElementById("search");
      if (event.key === "/" && search && !/INPUT|TEXTAREA/.test(event.target.tagName)) {
        event.preventDefault();
        search.focus();
      }
    };
    addEventListener("keydown", press);
    return () => removeEventListener("keydown", press);
  }, []);
  const files = useMemo(() => below("file/"), [version]);
  const rows = useMemo(() => rowsByFile(files), [version]);

  if (line === "out") {
    return html`<${Message} title=${refusal ? refusal.message : "This page belongs to the person who runs this peer"}>
      <p>To open it, type in a terminal:</p><p><code>trimaran open</code></p><//>`;
  }
  const account = documents.get("account"), trackers = documents.get("trackers");
  if (!account && !trackers) return html`<${Message} title="Trimaran"><p class="late quiet" role="status">${line === "ended" ? html`The peer does not answer. Start it: <code>trimaran open</code>` : "Loading…"}</p><//>`;

  const awaySince = (account && account.as_of) || (trackers && trackers.error && trackers.since * 1000);
  const me = (account && account.user) || "", groups = below("group/");
  const names = [...new Set([...groups.keys(), ...[...rows.values()].filter((row) => !account || account.error).map((row) => row.group)])].sort();
  const elsewhere = [...below("elsewhere/")].flatMap(([home, there]) => there.map((group) => ({ home, group })));
  const [kind, name] = [place.split("/")[0], place.split("/").slice(1).join("/")];
  const shown = kind === "group" ? name : kind ? "" : last.current || names[0] || "";
  if (groups.has(shown)) last.current = shown;
  const inGroup = (all) => new Map([...all].filter(([key]) => key.startsWith(`${shown}/`)).map(([key, value]) => [key.slice(shown.length + 1), value]));
  const link = (to, text, icon, count) => html`<a href=${`#/${to}`} aria-current=${to === place || (shown && to === `group/${shown}`) ? "page" : null}>
    ${icon && html`<${Icon} name=${icon}/>`}<span class="grow">${text}</span>${count > 0 && html`<span class="badge" aria-label=${`${count} to answer`}>${count}</span>`}</a>`;
  const view = () => {
    const other = elsewhere.find(({ home, group }) => place === `elsewhere/${group}/${home}` || (place === `group/${group}` && !groups.has(group)));
    if (other && account) return html`<${Elsewhere} key=${place} ...${other}/>`;
    if (kind === "transfers") return html`<${Transfers} rows=${[...below("transfer/").values()]} files=${files} problems=${below("problem/")} followed=${below("followed/")} me=${me}/>`;
    if (kind === "trackers") return html`<${Trackers} trackers=${trackers}/>`;
    if (kind === "settings") return html`<${Settings} limits=${documents.get("limits") || {}} me=${me}
      reachability=${([...rows.values()][0] || {}).reachability}/>`;
    if (kind === "new" || !shown) return html`<${NewGroup} isFirst=${!names.length} me=${me} onDone=${(group, home) => { location.hash = home ? `#/elsewhere/${encodeURIComponent(group)}/${encodeURIComponent(home)}` : `#/group/${encodeURIComponent(group)}`; }}/>`;
    const group = groups.get(shown);
    if (!group) return html`<main><div class="title"><h2>${shown}</h2></div><div class=${`card empty${last.current === shown ? "" : " later"}`}>
      <h3>You are ${last.current === shown ? "no longer" : "not"} in ${shown}</h3><p>Files that you have stay on this computer.</p></div></main>`;
    return html`<${Group} key=${shown} group=${group} files=${[...inGroup(files).values()]} rows=${inGroup(rows)} starts=${inGroup(below("start/"))} problems=${inGroup(below("problem/"))}
      followed=${documents.get(`followed/${shown}`)} me=${me}/>`;
  };
  return html`<header><img src="/icon.svg" alt="" width="28" height="28"/><h1>Trimaran</h1><span class="quiet">${me}</span><span class="grow"></span>
      <${Speeds} now=${documents.get("speed") || NOTHING}/></header>
    ${line === "ended" && html`<div class="banner" role="alert">The peer does not answer. To start it, type in a terminal: <code>trimaran open</code></div>`}
    ${line === "live" && awaySince && html`<div class="banner" role="status">No tracker answers since ${time(awaySince)}, so the lists are from then. You can get files from other members; changes have to wait.</div>`}
    ${account && account.error && html`<div class="banner"><${Trouble} error=${account.error}/></div>`}
    <div class="layout"><nav aria-label="Views">
        ${names.map((each) => link(`group/${each}`, each, "", groups.get(each) ? groups.get(each).requests.length : 0))}
        ${elsewhere.map(({ home, group }) => link(`elsewhere/${group}/${home}`, groups.has(group) ? `${group} (other cluster)` : group))}
        ${!isKey(me) && link("new", "New group", "plus")}<hr/>
        ${link("transfers", "Transfers", "transfers")}${link("trackers", "Trackers", "trackers")}${link("settings", "Settings", "settings")}</nav>
      ${view()}</div>`;
}

render(html`<${App} refusal=${await enter()}/>`, document.getElementById("app"));
