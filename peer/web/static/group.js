// The view of one group: its breadcrumb and toolbar, the Files, People and Trash tabs, notices about
// downloads, and the dialog that lists its synced folders.
//
// A share is a named file or folder in the group. `group.role` is null while the user's join request is
// pending, and a "reader" can only download. A problem with `consent` is a download that needs confirmation.
// A transfer row without a `manifest_id` is a share that is queued until a tracker is reachable.

import { html, useEffect, useRef, useState } from "/preact.js";
import { callAction } from "/api.js";
import { Folder, Shares } from "/browser.js";
import {
  Dialog,
  ErrorNote,
  Icon,
  Menu,
  SafeName,
  highlightCommands,
  showPrompt,
  showToast,
  useAction,
} from "/components.js";
import { Details } from "/details.js";
import { formatList, pluralize, shellQuote } from "/format.js";
import { Stepper } from "/gallery.js";
import { runSingleJob } from "/jobs.js";
import { InviteDialog } from "/links.js";
import { People } from "/people.js";
import { Redundancy } from "/replicas.js";
import { canWrite, isAccessKey } from "/roles.js";
import { folderRoute, routeTo, setSearch, shareRef } from "/routes.js";
import { DropZone, FilePicker, sharePath, uploadAndShare, uploadInto } from "/sharing.js";
import { itemOfShare } from "/sources.js";
import { Conflicts, Trash } from "/trash.js";

const SEARCH_DEBOUNCE_MS = 200;
const NOTES_SHOWN = 3;
const SKIPPED_SHOWN = 100;

/**
 * `files` lists the group's shares. `rows` (transfers) and `problems` are Maps by share name.
 * `localOf(file)` returns a share's local state, and `synced` lists the group's synced folders.
 * `unsynced` has their conflicts and unpublished edits.
 */
export function Group({ group, files, rows, problems, localOf, synced, unsynced, route, me, defaultFolder }) {
  const [chosenMode, setSyncMode] = useState("two-way");
  const syncMode = canWrite(group) ? chosenMode : "receive-only";
  const [tab = "files", ...path] = route.parts.slice(2);
  const { search } = route;
  const [dialog, setDialog] = useState("");
  const [opened, setOpened] = useState(null);
  const picker = useRef();
  const sourceRef = useRef();
  const [order, setOrder] = useState({ sort: "name", descending: false });
  useEffect(() => setOpened(null), [route]);
  if (!group.role) {
    return html`<div class="title"><h1>${group.name}</h1></div><div class="empty"><h2>Join request sent</h2>
      <p>An admin of ${group.name} must approve your request before you can see its files.</p></div>`;
  }
  const close = () => setDialog("");
  const mayShare = group.role !== "reader";
  const fileOf = (name) => files.find((file) => file.name === name);
  const folder = tab === "files" && path.length > 0 && fileOf(path[0]);
  const openedFile = opened && fileOf(opened.file.name);
  const share = (picked) =>
    folder?.kind === "folder"
      ? uploadInto(group.name, path, picked)
      : uploadAndShare({ group, files, rows, defaultFolder }, picked);
  const listing = {
    key: JSON.stringify([path, search]),
    group,
    localOf,
    search,
    order,
    onOrder: setOrder,
    onOpen: setOpened,
    sourceRef,
  };
  const fileList = () => {
    if (!path.length) {
      return html`<${Shares} ...${listing} files=${files}/>`;
    }
    if (folder?.kind === "folder") {
      return html`<${Folder} ...${listing} file=${folder} path=${path.slice(1)}/>`;
    }
    return html`<div class="empty"><h2>${group.name} has no folder ${path[0]}</h2>
      <p>It may have been renamed or removed.</p></div>`;
  };
  const tabContent = () => {
    if (tab === "people") {
      return html`<${People} group=${group} me=${me}/>`;
    }
    if (tab === "trash") {
      return html`<${Trash} group=${group} files=${files}/>`;
    }
    return html`<${DropZone} group=${group.name} onFiles=${mayShare && share}
      onFolder=${() => setDialog("dropped")}>${fileList()}<//>`;
  };
  const mayInvite = mayShare && !group.is_key && !isAccessKey(me);
  return html`<div class="title"><${Breadcrumb} group=${group.name} path=${tab === "files" ? path : []}/>
      ${tab === "files" && html`<${Search} key=${JSON.stringify(path)} search=${search} within=${path.at(-1) ?? group.name}/>`}
      ${mayInvite && html`<button onClick=${() => setDialog("invite")}><${Icon} name="people"/>Invite</button>`}
      ${
        mayShare &&
        html`<${Menu} main label="Share" items=${[
          { text: "Files…", onClick: () => picker.current.click() },
          { text: "A folder, or a large file…", onClick: () => setDialog("share") },
        ]}><${Icon} name="plus"/>Share<//>
        <input ref=${picker} type="file" multiple hidden
          onChange=${({ target }) => {
            share([...target.files]);
            target.value = "";
          }}/>`
      }</div>
    <${Redundancy} group=${group} files=${files}/>
    <div class="tab-line"><${Tabs} group=${group} tab=${tab}/>
      ${folder && html`<button class="plain" onClick=${() => setOpened(itemOfShare(folder))}><${Icon} name="clock"/>Versions</button>`}
      <${SyncButton} synced=${synced} onClick=${() => setDialog("sync")}/></div>
    <${Conflicts} group=${group} unsynced=${unsynced}/>
    <${Notes} group=${group.name} rows=${rows} problems=${problems}
      newNames=${unsynced?.unpublished.map((edit) => edit.name).filter((name) => !fileOf(name))}/>
    ${tabContent()}
    ${
      openedFile &&
      html`<${Details} group=${group} file=${openedFile} entry=${opened.entry}
      tools=${opened.kind === "file" && sourceRef.current?.total > 1 && html`<${Stepper} item=${opened} sourceRef=${sourceRef} onOpen=${setOpened}/>`}
      row=${rows.get(openedFile.name)}
      me=${me} onClose=${() => setOpened(null)}/>`
    }
    ${dialog === "invite" && html`<${InviteDialog} group=${group} me=${me} onClose=${close}/>`}
    ${
      (dialog === "share" || dialog === "dropped") &&
      html`<${FilePicker} title=${`Share with ${group.name}`} confirmLabel="Share" isForSharing
      text=${
        dialog === "dropped"
          ? "The browser does not reveal the path of a dropped folder. Select the folder here."
          : "It is shared in place, without a copy."
      }
      onChosen=${(chosen) => sharePath({ group, files }, chosen)} onClose=${close}/>`
    }
    ${
      dialog === "sync" &&
      html`<${SyncDialog} group=${group.name} defaultFolder=${defaultFolder}
        synced=${synced} mode=${syncMode} onMode=${canWrite(group) && setSyncMode}
      onChoose=${() => setDialog("sync-folder")}
      onClose=${close}/>`
    }
    ${
      dialog === "sync-folder" &&
      html`<${FilePicker} title=${`Choose a folder to sync ${group.name} to`} confirmLabel="Sync to" onClose=${close}
      onChosen=${(chosen) => syncTo(group.name, chosen, syncMode)}/>`
    }`;
}

function Breadcrumb({ group, path }) {
  const names = [group, ...path];
  return html`<nav class="steps grow" aria-label="Path">${names.slice(0, -1).map(
    (name, index) => html`
    <a href=${folderRoute(group, path.slice(0, index))}><${SafeName}>${name}<//></a><${Icon} name="right"/>`,
  )}
    <h1><${SafeName}>${names.at(-1)}<//></h1></nav>`;
}

/** The search field. It writes its text to the URL after a debounce delay. */
function Search({ search, within }) {
  const [typed, setTyped] = useState(search);
  const timer = useRef();
  const sent = useRef(search);
  useEffect(() => {
    if (search === sent.current) {
      return;
    }
    // The URL was changed from elsewhere, for example by the Back button.
    sent.current = search;
    setTyped(search);
  }, [search]);
  useEffect(() => () => clearTimeout(timer.current), []);
  const handleInput = ({ target: { value } }) => {
    setTyped(value);
    clearTimeout(timer.current);
    timer.current = setTimeout(() => {
      sent.current = value.trim();
      setSearch(sent.current);
    }, SEARCH_DEBOUNCE_MS);
  };
  return html`<span class="search"><${Icon} name="search"/>
    <input type="search" id="search" placeholder=${`Search ${within}`} aria-label="Search" maxlength="100" value=${typed}
      onInput=${handleInput}/></span>`;
}

export const Badge = ({ count }) =>
  count > 0 && html`<span class="badge">${count}<span class="unseen"> pending</span></span>`;

function Tabs({ group, tab }) {
  const link = (name, text, badge) => html`<a href=${routeTo("group", group.name, name)}
    aria-current=${tab === name ? "page" : null}>${text}${badge}</a>`;
  return html`<nav class="tabs" aria-label="Group sections">
    ${link("files", "Files")}${link("people", "People", html`<${Badge} count=${group.requests.length}/>`)}${link("trash", "Trash")}</nav>`;
}

/** Download errors and confirmation prompts, and notices about shares that the group does not have yet. */
function Notes({ group, rows, problems, newNames = [] }) {
  const waiting = [...rows.values()].filter((row) => row.is_source && !row.manifest_id);
  const note = ([name, problem]) => {
    const shared = shareRef({ group, name });
    const dismiss = () => runSingleJob("Closing", { name }, () => callAction("ui.dismiss", { shared }));
    const accept = (event) => {
      // Ignore the second click of a double click, which could land on the next prompt.
      if (event.detail > 1) {
        return;
      }
      runSingleJob("Downloading", { name }, () =>
        callAction("ui.agree", { shared, consent: problem.consent }),
      );
    };
    return html`<${ErrorNote} key=${`${name}/${problem.consent}`} error=${problem} onClose=${!problem.consent && dismiss}>
      ${
        problem.consent &&
        html`<button onClick=${dismiss}>Skip</button>
        <button class="danger" onClick=${accept}>Accept this version</button>`
      }<//>`;
  };
  return html`${[...problems].slice(0, NOTES_SHOWN).map(note)}
    ${newNames.length > 0 && html`<p class="note waiting" role="status">Not published yet: ${formatList([...new Set(newNames)])}</p>`}
    ${
      waiting.length > 0 &&
      html`<p class="note waiting" role="status"><span><strong>${waiting[0].name}</strong> is ${waiting[0].reason}
      ${waiting.length > 1 && ` (and ${waiting.length - 1} more; see Transfers)`}</span></p>`
    }`;
}

/** Whether another device still needs changes that only this folder has. */
function isSending(folder) {
  return folder.only_copies.length > 0 && folder.waiting_for.length > 0;
}

function SyncButton({ synced, onClick }) {
  const groupFolder = synced.find((folder) => !folder.name);
  const skippedCount = groupFolder?.skipped.filter((entry) => !entry.is_intentional).length;
  // A single share also has a `reason` during a normal wait, such as for a file that is being written.
  const isStalled =
    groupFolder?.reason || synced.some((folder) => folder.name && folder.sync_state === "blocked");
  const warning =
    (synced.some((folder) => folder.sync_state === "offline") && "offline") ||
    (isStalled && "stalled") ||
    (synced.some(isSending) && "only copy") ||
    (skippedCount > 0 && `${skippedCount} skipped`);
  const isUpToDate =
    synced.length > 0 && synced.every((folder) => folder.sync_state === "up-to-date" && !isSending(folder));
  return html`<button class="plain" onClick=${onClick}><${Icon} name=${isUpToDate ? "done" : "down"}/>${synced.length > 0 ? "Syncing" : "Sync"}
    ${
      warning &&
      html`<span class="state waiting wide-only">· ${warning}</span>
      <span class="state waiting narrow-only">!</span>`
    }</button>`;
}

/** Sync a group to a folder that the user has picked. Two-way sync publishes its content, so ask first. */
async function syncTo(group, chosen, mode) {
  const prompt = {
    title: `Share everything in ${chosen.name} with ${group}?`,
    text: "The files that are already in this folder are published, and every member who may write can edit them.",
    yes: "Sync both ways",
  };
  if (mode === "two-way" && !(await showPrompt(prompt))) {
    return;
  }
  await runSingleJob("Syncing to", chosen, () =>
    callAction("sync.add", { shared: group, path: chosen.path, mode }),
  );
}

const SYNC_EFFECTS = {
  "two-way": "Your changes and new files there are published to the group.",
  "receive-only": "Your changes there stay on this device.",
  mirror: "Your changes there are moved to the trash.",
  "send-only": "Your changes there are published, and nothing is downloaded.",
};

const SYNC_STATES = {
  "up-to-date": { tone: "good", text: "Up to date" },
  syncing: { tone: "moving", text: "Syncing…" },
  waiting: { tone: "waiting", text: "Waiting" },
  offline: { tone: "waiting", text: "Offline" },
  blocked: { tone: "bad", text: "Blocked" },
  skipped: { tone: "", text: "Skipped" },
};

/** One synced folder, with its path, state, skipped files and Stop button. */
function SyncedFolder({ folder }) {
  const [busy, error, run] = useAction();
  const { folder: path, skipped } = folder;
  const shared = folder.name ? shareRef(folder) : folder.group;
  const state = SYNC_STATES[folder.sync_state];
  const needsCommandLine = folder.command || folder.mode === "mirror";
  const stop = async () => {
    await callAction("sync.remove", { shared, path });
    showToast(`Stopped syncing ${path}. The files stay.`);
  };
  return html`<section class="synced-folder" aria-label=${path}>
    <div class="row"><h3 class="grow"><${SafeName}>${folder.name || "The whole group"}<//></h3>
      <span class="state ${state.tone}">${state.text}</span>
      ${!needsCommandLine && html`<button disabled=${busy} onClick=${() => run(stop)}>Stop syncing</button>`}</div>
    <p><code>${path}</code></p>
    <p class="quiet">${SYNC_EFFECTS[folder.mode]}</p>
    ${folder.reason && html`<p class="note waiting"><span>${highlightCommands(folder.reason)}</span></p>`}
    ${folder.only_copies.length > 0 && html`<p>No other device has all of <${SafeName}>${formatList(folder.only_copies)}<//>.</p>`}
    ${
      folder.waiting_for.length > 0 &&
      html`<p class="note waiting"><span>${isSending(folder) ? "Keep this device online for " : "Waiting for "}
      <${SafeName}>${formatList(folder.waiting_for)}<//>.</span></p>`
    }
    ${
      !folder.name &&
      skipped.length > 0 &&
      html`<h4>${pluralize(skipped.length, "file")} skipped</h4><ul class="held" tabindex="0" aria-label="Skipped files">
      ${skipped
        .slice(0, SKIPPED_SHOWN)
        .map(
          (entry) =>
            html`<li key=${entry.name}><${SafeName}>${entry.name}<//>: <span class="quiet">${highlightCommands(entry.reason)}</span></li>`,
        )}</ul>`
    }
    ${
      needsCommandLine &&
      html`<p class="quiet">This folder ${folder.command ? "runs a command" : "is a mirror"}.
        ${" "}To stop syncing it, run: <code>trimaran sync remove ${shellQuote(shared)} ${shellQuote(path)}</code></p>`
    }
    ${error && html`<${ErrorNote} error=${error}/>`}</section>`;
}

/**
 * The dialog that lists the group's synced folders, and offers to sync the whole group. `mode` is the mode for a
 * new synced folder. `onMode` changes it, and is falsy if the user may not publish.
 */
function SyncDialog({ group, defaultFolder, synced, mode, onMode, onChoose, onClose }) {
  const [busy, error, run] = useAction();
  const start = async () => (await run(() => callAction("sync.add", { shared: group, mode }))) && onClose();
  const hasGroupFolder = synced.some((folder) => !folder.name);
  const offer = html`${synced.length > 0 && html`<h3>Also sync the whole group</h3>`}
    <p>Current and future files are downloaded automatically to <code>${defaultFolder}</code> in your home folder. ${SYNC_EFFECTS[mode]}</p>
    ${
      onMode &&
      html`<label class="row"><input type="checkbox" checked=${mode === "two-way"}
      onChange=${() => onMode(mode === "two-way" ? "receive-only" : "two-way")}/>Publish my changes</label>`
    }
    ${error && html`<${ErrorNote} error=${error}/>`}
    <div class="buttons"><button onClick=${onChoose}>Another folder…</button>
      <button class="main" disabled=${busy} onClick=${start}>Start syncing</button></div>`;
  return html`<${Dialog} title=${synced.length > 0 ? `Syncing ${group}` : `Sync ${group}`} onClose=${onClose}>
    ${synced.map((folder) => html`<${SyncedFolder} key=${folder.folder} folder=${folder}/>`)}
    ${!hasGroupFolder && offer}<//>`;
}
