// The view of one group: its breadcrumb and toolbar, the Files, Changes, People, Links and Trash tabs, notices
// about downloads, and the state of its synced folders.
//
// `group.role` is null while the user's join request is pending. A problem with `consent` is a download that
// needs confirmation. A transfer row without a `manifest_id` is a share that is queued until a tracker is
// reachable.

import { html, useEffect, useLayoutEffect, useRef, useState } from "/preact.js";
import { callAction } from "/api.js";
import { Folder, Shares } from "/browser.js";
import { ErrorNote, Icon, Menu, SafeName } from "/components.js";
import { FormerControllers } from "/control.js";
import { Details } from "/details.js";
import { Stepper } from "/gallery.js";
import { runSingleJob } from "/jobs.js";
import { InviteDialog, PublicLinks } from "/links.js";
import { SyncOffer, UnsharedFiles } from "/offers.js";
import { Past, goToDate } from "/past.js";
import { People } from "/people.js";
import { Safety } from "/safety.js";
import { canWrite, isAccessKey } from "/roles.js";
import { awaitsSync } from "/rows.js";
import { folderRoute, routeTo, setSearch, shareRef } from "/routes.js";
import {
  DropZone,
  FilePicker,
  NewFolderDialog,
  sharePath,
  uploadAndShare,
  uploadEntriesInto,
  uploadInto,
} from "/sharing.js";
import { itemOfShare } from "/sources.js";
import { SyncDialog } from "/selective_sync.js";
import { FirstProblem, SyncState, deletionItems } from "/sync.js";
import { Changes, Trash } from "/trash.js";

const SEARCH_DEBOUNCE_MS = 200;
const NOTES_SHOWN = 3;

/**
 * `files` lists the group's shares. `rows` (transfers) and `problems` are Maps by share name.
 * `localOf(file)` returns a share's local state, and `synced` lists the group's synced folders. `offers` has
 * the ids of the shares that the user is asked to sync, and `unshared` the local files that nothing will publish.
 */
export function Group({
  group,
  files,
  rows,
  problems,
  localOf,
  synced,
  offers,
  unshared,
  route,
  me,
  defaultFolder,
  isOffline,
}) {
  const [tab = "files", ...path] = route.parts.slice(2);
  const { search } = route;
  const [dialog, setDialog] = useState("");
  const [opened, setOpened] = useState(null);
  const picker = useRef();
  const folderPicker = useRef();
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
  if (tab === "past" && path.length > 1) {
    const [when, ...pastPath] = path;
    const file = fileOf(pastPath[0]);
    return html`<div class="title"><${Breadcrumb} group=${group.name} path=${pastPath} when=${when}/>
        <${Search} key=${JSON.stringify(path)} search=${search} within=${path.at(-1)}/></div>
      ${
        file?.kind === "folder"
          ? html`<${Past} key=${JSON.stringify(path)} file=${file} when=${when} path=${pastPath} search=${search} order=${orderInFolder(order)} onOrder=${setOrder}/>`
          : html`<${NoFolder} group=${group} name=${pastPath[0]}/>`
      }`;
  }
  const folder = tab === "files" && path.length > 0 && fileOf(path[0]);
  const openedFile = opened && fileOf(opened.file.name);
  const isInFolder = folder?.kind === "folder";
  const toItem = (file) => ({ name: file.webkitRelativePath || file.name, file });
  const share = (picked) =>
    isInFolder
      ? uploadInto(group.name, path, picked.map(toItem))
      : uploadAndShare({ group, files, rows, defaultFolder }, picked);
  const sharePicked = ({ target }) => {
    share([...target.files]);
    target.value = "";
  };
  const shareFolders = (entries) =>
    isInFolder ? uploadEntriesInto(group.name, path, entries) : setDialog("dropped");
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
    if (isInFolder) {
      return html`<${Folder} ...${listing} order=${orderInFolder(order)} file=${folder} path=${path.slice(1)}/>`;
    }
    return html`<${NoFolder} group=${group} name=${path[0]}/>`;
  };
  const tabContent = () => {
    if (tab === "people") {
      return html`<${People} group=${group} me=${me}/>`;
    }
    if (tab === "links" && canWrite(group)) {
      return html`<div class="people"><${PublicLinks} group=${group}/></div>`;
    }
    if (tab === "changes") {
      return html`<${Changes} group=${group} files=${files}/>`;
    }
    if (tab === "trash") {
      return html`<${Trash} group=${group} files=${files}/>`;
    }
    return html`<${DropZone} group=${group.name} onFiles=${mayShare && share}
      onFolders=${shareFolders}>${fileList()}<//>`;
  };
  const shareName = folder ? folder.name : "";
  const covering = synced.filter(({ name }) => !name || name === shareName);
  const summarized = shareName ? covering : synced;
  const offersSync = !shareName || !covering.some(({ name }) => name || !mayShare);
  const isSyncMain = folder && awaitsSync(group, folder, localOf(folder));
  const unsharedHere = unshared.filter(({ name }) => !shareName || name === shareName);
  const isDownload = folder && rows.has(shareName) && !rows.get(shareName).sync_state;
  const mayInvite = mayShare && !group.is_key && !isAccessKey(me);
  return html`<div class="title"><${Breadcrumb} group=${group.name} path=${tab === "files" ? path : []}/>
      ${tab === "files" && html`<${Search} key=${JSON.stringify(path)} search=${search} within=${path.at(-1) ?? group.name}/>`}
      ${mayInvite && html`<button onClick=${() => setDialog("invite")}><${Icon} name="people"/>Invite</button>`}
      ${
        mayShare &&
        html`<${Menu} main label="Add" items=${[
          { text: "Files…", onClick: () => picker.current.click() },
          isInFolder
            ? { text: "A folder…", onClick: () => folderPicker.current.click() }
            : { text: "A folder, or a large file…", onClick: () => setDialog("share") },
        ]}><${Icon} name="plus"/>Add<//>
        <input ref=${picker} type="file" multiple hidden onChange=${sharePicked}/>
        ${isInFolder && html`<input ref=${folderPicker} type="file" webkitdirectory hidden onChange=${sharePicked}/>`}`
      }</div>
    ${!isOffline && html`<${FormerControllers} group=${group}/><${Safety} group=${group} files=${files} hasUnshared=${unshared.length > 0}/>`}
    <div class="tab-line"><${Tabs} group=${group} tab=${tab}/>
      ${folder && html`<button class="plain" onClick=${() => setOpened(itemOfShare(folder))}><${Icon} name="clock"/>Versions</button>`}
      ${isInFolder && html`<button class="plain" onClick=${() => goToDate(group.name, path)}><${Icon} name="calendar"/>Go to a date</button>`}
      ${tab === "files" && mayShare && html`<button class="plain" onClick=${() => setDialog("new-folder")}><${Icon} name="folder"/>New folder</button>`}
      ${offersSync && html`<button class=${isSyncMain ? "main small" : "plain"} onClick=${() => setDialog("sync")}><${Icon} name="sync"/>${shareName ? "Sync this folder" : "Choose what to sync"}</button>`}
      ${isDownload && html`<span class="sync-state state"><${Icon} name="device"/>Not synced</span>`}
      ${
        !isDownload &&
        summarized.length > 0 &&
        html`<a class="sync-link" href=${routeTo("sync")}><${SyncState} folders=${summarized} unshared=${unsharedHere}/></a>`
      }</div>
    ${
      tab === "files" &&
      !path.length &&
      html`<${SyncOffer} group=${group} folders=${files.filter((file) => offers.includes(file.file_id))}
        defaultParent=${defaultFolder.split("/")[0]}/>`
    }
    ${tab === "files" && summarized.flatMap((report) => deletionItems(report, group.role !== "reader"))}
    ${tab === "files" && summarized.map((report) => html`<${FirstProblem} key=${report.folder} folder=${report}/>`)}
    ${tab === "files" && html`<${UnsharedFiles} group=${group} files=${files} unshared=${unsharedHere}/>`}
    <${Notes} group=${group.name} rows=${rows} problems=${problems}/>
    ${tabContent()}
    ${
      openedFile &&
      html`<${Details} group=${group} file=${openedFile} entry=${opened.entry}
      tools=${opened.kind === "file" && sourceRef.current?.total > 1 && html`<${Stepper} item=${opened} sourceRef=${sourceRef} onOpen=${setOpened}/>`}
      row=${rows.get(openedFile.name)}
      me=${me} onClose=${() => setOpened(null)}/>`
    }
    ${dialog === "new-folder" && html`<${NewFolderDialog} group=${group.name} parent=${isInFolder ? path : []} onClose=${close}/>`}
    ${dialog === "invite" && html`<${InviteDialog} group=${group} me=${me} onClose=${close}/>`}
    ${
      (dialog === "share" || dialog === "dropped") &&
      html`<${FilePicker} title=${`Add to ${group.name}`} confirmLabel="Add" isForSharing
      text=${
        dialog === "dropped"
          ? "The browser does not reveal the path of a dropped folder. Select the folder here."
          : `It stays where it is, and everyone in ${group.name} can get it.`
      }
      onChosen=${(chosen) => sharePath({ group, files }, chosen)} onClose=${close}/>`
    }
    ${
      dialog === "sync" &&
      html`<${SyncDialog} group=${group} name=${shareName} files=${files}
        synced=${synced} onDialog=${setDialog} onClose=${close}/>`
    }`;
}

/** Copies are counted only for whole shares. */
const orderInFolder = (order) => (order.sort === "copies" ? { sort: "name", descending: false } : order);

const NoFolder = ({ group, name }) => html`<div class="empty"><h2>${group.name} has no folder ${name}</h2>
  <p>It may have been renamed or removed.</p></div>`;

function Breadcrumb({ group, path, when }) {
  const names = [group, ...path];
  return html`<nav class="steps grow" aria-label="Path">${names.slice(0, -1).map(
    (name, index) => html`
    <a href=${folderRoute(group, path.slice(0, index), when)}><${SafeName}>${name}<//></a><${Icon} name="right"/>`,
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
  // The cleanup must be immediate, or a pending search would apply to the next route.
  useLayoutEffect(() => () => clearTimeout(timer.current), []);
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
    ${link("files", "Files")}${link("changes", "Changes")}${link("people", "People", html`<${Badge} count=${group.requests.length}/>`)}${canWrite(group) && link("links", "Links")}${link("trash", "Trash")}</nav>`;
}

/** Download errors and confirmation prompts, and notices about shares that the group does not have yet. */
function Notes({ group, rows, problems }) {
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
    ${
      waiting.length > 0 &&
      html`<p class="note waiting" role="status"><span><strong>${waiting[0].name}</strong> is ${waiting[0].reason}
      ${waiting.length > 1 && ` (and ${waiting.length - 1} more; see Transfers)`}</span></p>`
    }`;
}
