// The view of a group: its path, its buttons, what needs attention, and its tabs. browser.js has the files.

import { html, useEffect, useRef, useState } from "/preact.js";
import { act } from "/peer.js";
import { Folder, Shares } from "/browser.js";
import { Details } from "/details.js";
import { attempt } from "/jobs.js";
import { SafetyLine } from "/keepers.js";
import { Invite } from "/links.js";
import { People } from "/people.js";
import { address, folderAddress, setSearch, sharedOf } from "/place.js";
import { Chooser, DropZone, shareCopies, sharePath } from "/sharing.js";
import { itemOfShare } from "/sources.js";
import { Conflicts, Trash } from "/trash.js";
import { Dialog, Icon, Menu, Name, Trouble, counted, isKey, quoted, useAction, withCommands } from "/parts.js";

const TYPING_MS = 200; // a search begins after this pause
const NOTES_SHOWN = 3;
const HELD_SHOWN = 100;

/** `files` are the shares. `rows` and `problems` are Maps by the name of a share. */
export function Group({ group, files, rows, problems, localOf, followed, place, me }) {
  const [tab = "files", ...path] = place.parts.slice(2), { search } = place;
  const [dialog, setDialog] = useState(""), [opened, setOpened] = useState(null), picker = useRef();
  const [order, setOrder] = useState({ sort: "name", descending: false });
  useEffect(() => setOpened(null), [place]);
  if (!group.role) {
    return html`<div class="title"><h1>${group.name}</h1></div><div class="empty"><h2>You asked to join</h2>
      <p>An admin of ${group.name} has to let you in. This page then shows its files.</p></div>`;
  }
  const close = () => setDialog(""), mayShare = group.role !== "reader";
  const fileOf = (name) => files.find((each) => each.name === name);
  const folder = tab === "files" && path.length > 0 && fileOf(path[0]), openedFile = opened && fileOf(opened.file.name);
  const share = (picked) => shareCopies({ group, files, rows }, picked);
  const listing = { key: JSON.stringify([path, search]), group, localOf, search, order, onOrder: setOrder, onOpen: setOpened };
  return html`<div class="title"><${Path} group=${group.name} path=${tab === "files" ? path : []}/>
      ${tab === "files" && html`<${Search} key=${JSON.stringify(path)} search=${search} within=${path.at(-1) ?? group.name}/>`}
      ${mayShare && !group.is_key && !isKey(me)
        && html`<button onClick=${() => setDialog("invite")}><${Icon} name="people"/>Invite</button>`}
      ${mayShare && html`<${Menu} main label="Share" items=${[
          { text: "Files…", onClick: () => picker.current.click() },
          { text: "A folder, or a large file…", onClick: () => setDialog("share") },
        ]}><${Icon} name="plus"/>Share<//>
        <input ref=${picker} type="file" multiple hidden
          onChange=${({ target }) => { share([...target.files]); target.value = ""; }}/>`}</div>
    <${SafetyLine} group=${group}/>
    <div class="tab-line"><${Tabs} group=${group} tab=${tab}/>
      ${folder && html`<button class="plain" onClick=${() => setOpened(itemOfShare(folder))}><${Icon} name="clock"/>Versions</button>`}
      <${FollowButton} followed=${followed} onClick=${() => setDialog("follow")}/></div>
    <${Conflicts} group=${group} followed=${followed}/>
    <${Notes} group=${group.name} rows=${rows} problems=${problems}/>
    ${tab === "people" ? html`<${People} group=${group} me=${me}/>` : tab === "trash" ? html`<${Trash} group=${group} me=${me}/>` : html`
      <${DropZone} group=${group.name} onFiles=${mayShare && share} onFolder=${() => setDialog("dropped")}>
        ${!path.length ? html`<${Shares} ...${listing} files=${files}/>`
          : folder?.kind === "folder" ? html`<${Folder} ...${listing} file=${folder} path=${path.slice(1)}/>`
          : html`<div class="empty"><h2>${group.name} has no folder ${path[0]}</h2><p>It may have been renamed or removed.</p></div>`}<//>`}
    ${openedFile && html`<${Details} key=${opened.key} group=${group} file=${openedFile} entry=${opened.entry}
      row=${rows.get(openedFile.name)}
      me=${me} onClose=${() => setOpened(null)}/>`}
    ${dialog === "invite" && html`<${Invite} group=${group} me=${me} onClose=${close}/>`}
    ${(dialog === "share" || dialog === "dropped") && html`<${Chooser} title=${`Share with ${group.name}`} verb="Share" isForSharing
      text=${dialog === "dropped" ? "A browser does not tell where a dropped folder is. Choose it here."
        : "It stays where it is. No copy is made."}
      onChosen=${(chosen) => sharePath({ group, files }, chosen)} onClose=${close}/>`}
    ${dialog === "follow" && html`<${Follow} group=${group.name} followed=${followed} onChoose=${() => setDialog("into")}
      onClose=${close}/>`}
    ${dialog === "into" && html`<${Chooser} title=${`Where shall the files of ${group.name} arrive?`} verb="Follow into" onClose=${close}
      onChosen=${(chosen) => attempt("Following into", chosen, () => act("sync.add", { shared: group.name, path: chosen.path }))}/>`}`;
}

function Path({ group, path }) {
  const names = [group, ...path];
  return html`<nav class="steps grow" aria-label="Path">${names.slice(0, -1).map((name, index) => html`
    <a href=${folderAddress(group, path.slice(0, index))}><${Name}>${name}<//></a><${Icon} name="right"/>`)}
    <h1><${Name}>${names.at(-1)}<//></h1></nav>`;
}

function Search({ search, within }) {
  const [typed, setTyped] = useState(search), timer = useRef(), sent = useRef(search);
  useEffect(() => { if (search !== sent.current) setTyped(sent.current = search); }, [search]); // Back has changed it
  useEffect(() => () => clearTimeout(timer.current), []);
  const type = ({ target: { value } }) => {
    setTyped(value);
    clearTimeout(timer.current);
    timer.current = setTimeout(() => setSearch(sent.current = value.trim()), TYPING_MS);
  };
  return html`<span class="search"><${Icon} name="search"/>
    <input type="search" id="search" placeholder=${`Search ${within}`} aria-label="Search" maxlength="100" value=${typed}
      onInput=${type}/></span>`;
}

export const Badge = ({ count }) => count > 0 && html`<span class="badge">${count}<span class="unseen"> to answer</span></span>`;

function Tabs({ group, tab }) {
  const link = (name, text, more) => html`<a href=${address("group", group.name, name)}
    aria-current=${tab === name ? "page" : null}>${text}${more}</a>`;
  return html`<nav class="tabs" aria-label="Parts of the group">
    ${link("files", "Files")}${link("people", "People", html`<${Badge} count=${group.requests.length}/>`)}${link("trash", "Trash")}</nav>`;
}

/** Why a download has failed or what it asks, and shares that wait for a tracker. */
function Notes({ group, rows, problems }) {
  const waiting = [...rows.values()].filter((row) => row.is_source && !row.manifest_id);
  const note = ([name, problem]) => {
    const shared = sharedOf({ group, name }), dismiss = () => attempt("Closing", { name }, () => act("page.dismiss", { shared }));
    // The second half of a double click could meet the next question.
    const agree = ({ detail }) => detail > 1
      || attempt("Getting", { name }, () => act("page.agree", { shared, consent: problem.consent }));
    return html`<${Trouble} key=${`${name}/${problem.consent}`} error=${problem} onClose=${!problem.consent && dismiss}>
      ${problem.consent && html`<button onClick=${dismiss}>Leave it</button>
        <button class="danger" onClick=${agree}>Take this version</button>`}<//>`;
  };
  return html`${[...problems].slice(0, NOTES_SHOWN).map(note)}
    ${waiting.length > 0 && html`<p class="note waiting" role="status"><span><strong>${waiting[0].name}</strong> is ${waiting[0].reason}
      ${waiting.length > 1 && ` (and ${waiting.length - 1} more, which Transfers lists)`}</span></p>`}`;
}

function FollowButton({ followed, onClick }) {
  const held = followed?.held_back.filter((each) => !each.is_chosen).length;
  const trouble = followed?.reason ? "nothing arrives" : held > 0 && `${held} held back`;
  return html`<button class="plain" onClick=${onClick}><${Icon} name=${followed ? "done" : "down"}/>${followed ? "Following" : "Follow"}
    ${trouble && html`<span class="state waiting wide-only">· ${trouble}</span>
      <span class="state waiting narrow-only">!</span>`}</button>`;
}

/** Whether files arrive by themselves, and which are held back. */
function Follow({ group, followed, onChoose, onClose }) {
  const [busy, error, run] = useAction(), held = followed?.held_back ?? [];
  const send = (action) => async () => await run(() => act(action, { shared: group })) && onClose();
  const isForTerminal = followed && (followed.command || followed.mode === "mirror");
  return html`<${Dialog} title=${followed ? `You follow ${group}` : `Follow ${group}`} onClose=${onClose}>
    <p>${followed ? html`New files and versions arrive by themselves in <code>${followed.folder}</code>`
      : html`All files, and new ones, arrive by themselves in <code>Trimaran/${group}</code> in your home folder. Your edits stay.`}</p>
    ${followed?.reason && html`<p class="note waiting">Nothing arrives now: ${followed.reason}.</p>`}
    ${held.length > 0 && html`<h3>${counted(held.length, "file")} held back</h3><ul class="held" tabindex="0" aria-label="Held back">
      ${held.slice(0, HELD_SHOWN).map((each) =>
        html`<li key=${each.name}><${Name}>${each.name}<//>: <span class="quiet">${withCommands(each.why)}</span></li>`)}</ul>`}
    ${error && html`<${Trouble} error=${error}/>`}
    ${isForTerminal ? html`<p class="quiet">It ${followed.command ? "runs a command"
      : "is a mirror"}. To stop it: <code>trimaran sync remove ${quoted(group)}</code></p>`
      : followed ? html`<div class="buttons"><button disabled=${busy} onClick=${send("sync.remove")}>Stop following</button></div>`
      : html`<div class="buttons"><button onClick=${onChoose}>Another folder…</button>
        <button class="main" disabled=${busy} onClick=${send("sync.add")}>Get all files, and new ones</button></div>`}<//>`;
}
