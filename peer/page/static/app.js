// The page: its frame, and which view it shows. The address says which one; see place.js.
// All that is shown comes from the documents that the peer sends; see __init__.py beside this folder.

import { html, render, useEffect, useMemo, useRef, useState } from "/preact.js";
import { act, enter, follow } from "/peer.js";
import { Badge, Group } from "/group.js";
import { Jobs } from "/jobs.js";
import { address, usePlace } from "/place.js";
import { NewGroup, Settings, Trackers, Transfers } from "/views.js";
import { Icon, Trouble, isKey, speed, time, useAction } from "/parts.js";

const documents = new Map(); // by key, such as "file/boats/hull.iso"
const revisions = {}; // by the first part of a key: how often such documents have changed

function below(prefix) {
  const found = new Map();
  for (const [key, value] of documents) if (key.startsWith(prefix)) found.set(key.slice(prefix.length), value);
  return found;
}

/** Keep `documents` up to date. Returns the state of the line to the peer; see `follow`. */
function useDocuments() {
  const [line, setLine] = useState("opening"), [, setRevision] = useState(0);
  useEffect(() => {
    follow(({ put, gone }, isFirst) => {
      if (isFirst) gone = [...documents.keys()].filter((key) => !(key in put)); // while the line was down
      for (const key in put) documents.set(key, put[key]);
      gone.forEach((key) => documents.delete(key));
      const kinds = new Set([...Object.keys(put), ...gone].map((key) => key.split("/")[0]));
      for (const kind of kinds) revisions[kind] = (revisions[kind] ?? 0) + 1;
      setRevision((before) => before + 1);
    }, setLine);
  }, []);
  return line;
}

/** The row of each share of a group. Of several copies, one that arrives, else one of the current version. */
function rowsOf(group) {
  const rows = new Map(), isAtRest = (row) => ["complete", "changed", "missing"].includes(row.state);
  const rank = (row) => 2 * !isAtRest(row) + (row.manifest_id === documents.get(`file/${group}/${row.name}`)?.manifest_id);
  for (const row of below(`transfer/${group}/`).values()) {
    if (!row.is_removed && !row.is_group_lost && (!rows.has(row.name) || rank(row) > rank(rows.get(row.name)))) rows.set(row.name, row);
  }
  return rows;
}

/** What this computer knows of a share, with this row of `ps`. */
function localOf({ group, name }, row) {
  const [copy, start, problem, gets] = ["copy", "start", "problem", "gets"].map((kind) => documents.get(`${kind}/${group}/${name}`));
  const failure = documents.get(`followed/${group}`)?.command_failures.find((each) => each.name === name)?.why;
  return { row, copy, start, problem, gets, failure };
}

function GroupOfDocuments({ group, place, me }) {
  const files = useMemo(() => [...below(`file/${group.name}/`).values()], [revisions.file]);
  const rows = useMemo(() => rowsOf(group.name), [revisions.file, revisions.transfer]);
  return html`<${Group} group=${group} files=${files} rows=${rows} localOf=${(file) => localOf(file, rows.get(file.name))}
    problems=${below(`problem/${group.name}/`)} followed=${documents.get(`followed/${group.name}`)} place=${place} me=${me}/>`;
}

const Message = ({ title, children }) => html`<main class="alone"><img src="/icon.svg" alt="" width="48" height="48"/>
  <h1>${title}</h1>${children}</main>`;

/** A group of another cluster is shown by the page of that cluster's peer. */
function Elsewhere({ home, group }) {
  const [, error, run] = useAction();
  useEffect(() => { run(async () => location.replace(await act("page.open_cluster", { home }) + address("group", group).slice(1))); }, []);
  return html`<div class="title"><h1>${group}</h1></div>
    ${error ? html`<${Trouble} error=${error}/>` : html`<p class="quiet" role="status">Opening…</p>`}`;
}

function Side({ names, groups, elsewhere, current, me }) {
  const link = (parts, icon, text, count) => html`<a href=${address(...parts)} aria-current=${address(...parts) === current ? "page" : null}
      class=${icon === "people" ? "" : "tool"} title=${text}>
    <${Icon} name=${icon}/><span class="grow">${text}</span><${Badge} count=${count}/></a>`;
  const { down = 0, up = 0 } = documents.get("speed") ?? {};
  return html`<nav class="side" aria-label="Views">
    <p class="brand"><img src="/icon.svg" alt="" width="26" height="26"/><strong class="wide-only">Trimaran</strong></p>
    ${names.map((name) => link(["group", name], "people", name, groups.get(name)?.requests.length))}
    ${elsewhere.map(({ home, group }) =>
      link(["elsewhere", group, home], "people", groups.has(group) ? `${group} (other cluster)` : group))}
    ${!isKey(me) && link(["new"], "plus", "New group")}
    <span class="side-gap"></span>
    ${link(["transfers"], "transfers", "Transfers")}
    ${link(["trackers"], "trackers", "Trackers")}
    ${link(["settings"], "settings", "Settings")}
    <p class="me quiet wide-only"><span class="shortened">${me}</span>
      ${(down > 0 || up > 0) && html`<span>${down > up ? `↓ ${speed(down)}` : `↑ ${speed(up)}`}</span>`}</p></nav>`;
}

function Banners({ line, account, trackers }) {
  const awaySince = account?.as_of || (trackers?.error && trackers.since * 1000);
  return html`${line === "ended" && html`<div class="banner" role="alert">
      The peer does not answer. To start it, type in a terminal: <code>trimaran ui</code></div>`}
    ${line === "live" && awaySince && html`<div class="banner" role="status">No tracker answers since ${time(awaySince)}, so the lists are
      ${" "}from then. You can get files from other members; changes have to wait.</div>`}
    ${account?.error && html`<${Trouble} error=${account.error}/>`}`;
}

function App({ refusal }) {
  const line = useDocuments(), place = usePlace(), last = useRef(""); // the last group that was shown
  if (line === "out") {
    return html`<${Message} title=${refusal ? refusal.message : "This page belongs to the person who runs this peer"}>
      <p>To open it, type in a terminal:</p><p><code>trimaran ui</code></p><//>`;
  }
  const account = documents.get("account"), trackers = documents.get("trackers");
  if (!account && !trackers) {
    return html`<${Message} title="Trimaran"><p class="late quiet" role="status">
      ${line === "ended" ? html`The peer does not answer. Start it: <code>trimaran ui</code>` : "Loading…"}</p><//>`;
  }
  const me = account?.user ?? "", groups = below("group/"), rows = () => [...below("transfer/").values()];
  const names = [...new Set([...groups.keys(), ...(!account || account.error ? rows().map((row) => row.group) : [])])].sort();
  const elsewhere = [...below("elsewhere/")].flatMap(([home, there]) => there.map((group) => ({ home, group })));
  const [kind, name, home] = place.parts;
  const shown = kind === "group" ? name : kind ? "" : last.current || names[0] || "";
  if (groups.has(shown)) last.current = shown;
  const view = () => {
    const other = elsewhere.find((each) => each.group === name && (kind === "elsewhere" ? each.home === home : !groups.has(name)));
    if (other && account) return html`<${Elsewhere} key=${`${other.group}/${other.home}`} ...${other}/>`;
    if (kind === "transfers") {
      return html`<${Transfers} rows=${rows()} groups=${groups} localOf=${localOf} me=${me}
        fileOf=${(row) => documents.get(`file/${row.group}/${row.name}`)}/>`;
    }
    if (kind === "trackers") return html`<${Trackers} trackers=${trackers}/>`;
    if (kind === "settings") return html`<${Settings} limits=${documents.get("limits") || {}} me=${me}
      reachability=${rows()[0]?.reachability}/>`;
    if (!shown) {
      return html`<${NewGroup} isFirst=${!names.length} me=${me}
        onDone=${(group, there) => { location.hash = there ? address("elsewhere", group, there) : address("group", group); }}/>`;
    }
    if (groups.has(shown)) return html`<${GroupOfDocuments} key=${shown} group=${groups.get(shown)} place=${place} me=${me}/>`;
    return html`<div class="title"><h1>${shown}</h1></div><div class=${`empty${last.current === shown ? "" : " later"}`}>
      <h2>You are ${last.current === shown ? "no longer" : "not"} in ${shown}</h2><p>Files that you have stay on this computer.</p></div>`;
  };
  return html`<div class="layout">
    <${Side} names=${names} groups=${groups} elsewhere=${elsewhere} me=${me}
      current=${shown ? address("group", shown) : address(...place.parts)}/>
    <main><${Banners} line=${line} account=${account} trackers=${trackers}/><${Jobs}/>${view()}</main></div>`;
}

addEventListener("keydown", (event) => {
  const search = document.getElementById("search");
  if (event.key !== "/" || !search || event.target.closest("input:not([type=checkbox]), textarea, dialog")) return;
  event.preventDefault();
  search.focus();
});
render(html`<${App} refusal=${await enter()}/>`, document.getElementById("app"));
