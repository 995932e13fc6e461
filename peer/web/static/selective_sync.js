// The dialogs that start a synced folder and change its selection, and their tree of files.
//
// A selection is the list of deselected paths, relative to the synced folder. The daemon stores each as an
// `exclude` pattern that matches only that path.

import { html, useState } from "/preact.js";
import { callAction } from "/api.js";
import {
  Dialog,
  ErrorNote,
  Icon,
  SafeName,
  iconOf,
  showDialog,
  showPrompt,
  showToast,
  useAction,
} from "/components.js";
import { formatList, formatSize, pathOfPattern, pluralize } from "/format.js";
import { PathList, confirmPublishing } from "/publishing.js";
import { useQuery } from "/queries.js";
import { canWrite } from "/roles.js";
import { FilePicker } from "/sharing.js";

const ENTRIES_SHOWN = 500;
const EXACT_PATTERN = /^\/(?:\\.|[^\\*?[\] ])+(?<!\/)$/s;

export const SYNC_EFFECTS = {
  "two-way": "Changes sync both ways.",
  "receive-only": "Your changes stay on this device.",
  mirror: "Your changes are moved to the trash.",
  "send-only": "Your changes are shared, and nothing is downloaded.",
};

/** Return GROUP or GROUP/NAME, as the daemon's actions name a synced folder. */
export const targetOf = ({ group, name }) => (name ? `${group}/${name}` : group);

/** This must agree with `exact_pattern` in the daemon. */
const exactPattern = (path) => `/${path.replace(/[\\*?[\]\s]/g, "\\$&")}`;

export const deselectedPaths = (folder) =>
  folder.exclude.filter((pattern) => EXACT_PATTERN.test(pattern)).map(pathOfPattern);

const isWithin = (path, parent) => `${path}/`.startsWith(`${parent}/`);

/** The tree of a group, whose shares are `files`, or of its share `name`. */
function Tree({ group, name, files, deselected, onChange, roomBytes }) {
  const tree = { target: targetOf({ group, name }), deselected, onChange };
  const bytes = files.reduce((sum, file) => sum + (!name || file.name === name ? file.size_bytes : 0), 0);
  return html`<div class="tree" role="group" aria-label="Files to sync">
    <${Branch} tree=${tree} prefix="" shares=${!name && files} outside=${[]}/></div>
    <p class="quiet">${name || group} has ${formatSize(bytes)} in all.
      ${roomBytes < bytes && ` This device has room for ${formatSize(roomBytes)}.`}</p>`;
}

/** The entries of one directory. `outside` has the siblings of the directory and of those above it. */
function Branch({ tree, prefix, shares, outside }) {
  const request = {
    shared: `${tree.target}/${prefix}`,
    sort: "size",
    descending: true,
    limit: ENTRIES_SHOWN,
  };
  const { data, error } = useQuery(!shares && "ui.browse", request, null, 0);
  if (!shares && !data) {
    return error ? html`<${ErrorNote} error=${error}/>` : html`<p class="quiet">Fetching the list…</p>`;
  }
  const entries = (shares || data.entries.map((entry) => ({ ...entry, name: entry.path.split("/").pop() })))
    .toSorted((a, b) => b.size_bytes - a.size_bytes)
    .slice(0, ENTRIES_SHOWN);
  const hidden = (shares ? shares.length : data.total) - entries.length;
  const paths = [...outside, ...entries.map(({ name }) => prefix + name)];
  return html`<ul>${entries.map(
    (entry) => html`<${TreeEntry} key=${entry.name} tree=${tree} entry=${entry} path=${prefix + entry.name}
      outside=${paths.filter((path) => path !== prefix + entry.name)}/>`,
  )}
    ${hidden > 0 && html`<li class="quiet">and ${pluralize(hidden, "smaller item")}</li>`}</ul>`;
}

function TreeEntry({ tree, entry, path, outside }) {
  const [isOpen, setOpen] = useState(false);
  const cover = tree.deselected.find((other) => isWithin(path, other));
  const isMixed = !cover && tree.deselected.some((other) => isWithin(other, path));
  const toggle = () => {
    const others = tree.deselected.filter((other) => !isWithin(other, path) && !isWithin(path, other));
    if (cover) {
      // The rest of a deselected directory around this entry stays deselected.
      others.push(...outside.filter((other) => isWithin(other, cover)));
    } else if (!isMixed) {
      others.push(path);
    }
    tree.onChange(others);
  };
  return html`<li><div class="tree-row">
      ${
        entry.kind === "folder" &&
        html`<button class="plain" aria-expanded=${isOpen} aria-label=${`Contents of ${entry.name}`}
        onClick=${() => setOpen(!isOpen)}><${Icon} name="right"/></button>`
      }
      <label class="name"><input type="checkbox" checked=${!cover && !isMixed} indeterminate=${isMixed} onChange=${toggle}/>
        <${Icon} name=${iconOf(entry)}/><${SafeName}>${entry.name}<//></label>
      <span class="quiet">${formatSize(entry.size_bytes)}</span></div>
    ${isOpen && html`<${Branch} tree=${tree} prefix=${`${path}/`} outside=${outside}/>`}</li>`;
}

/** `waiting` has the paths that wait for an answer about disk space. They start deselected, and are saved that way. */
export function SelectionDialog({ folder, files, waiting, onClose }) {
  const [saved] = useState(deselectedPaths(folder));
  const [before] = useState([...saved, ...waiting]);
  const [deselected, setDeselected] = useState(before);
  const [busy, error, run] = useAction();
  const patterns = [...folder.include, ...folder.exclude.filter((pattern) => !EXACT_PATTERN.test(pattern))];
  const apply = async () => {
    const request = {
      shared: targetOf(folder),
      path: folder.folder,
      add: before.filter((path) => !deselected.includes(path)),
      remove: deselected.filter((path) => !saved.includes(path)),
    };
    const unpublished = await callAction("sync.select", request).catch(async (refusal) => {
      if (refusal.code !== "would-share") {
        throw refusal;
      }
      const note = html`<p>Everyone in ${folder.group} gets the files that you have there, such as:</p>
        <${PathList} label="Files to share" paths=${refusal.details}/>`;
      const shares = await showPrompt({ title: "Share your own files?", yes: "Share", note });
      return shares && callAction("sync.select", { ...request, share: true });
    });
    if (!unpublished) {
      return;
    }
    showToast(
      unpublished.length
        ? `Files that are not shared yet stay in ${formatList(unpublished)}.`
        : "The selection is saved.",
    );
    onClose();
  };
  return html`<${Dialog} title="Choose the files on this device" onClose=${onClose}>
    <p>What you deselect is removed from this device only, once another device has verified its copy. Changes that are
      not shared yet stay.</p>
    <${Tree} group=${folder.group} name=${folder.name} files=${files} deselected=${deselected} onChange=${setDeselected}/>
    ${patterns.length > 0 && html`<p class="quiet">These patterns also apply: ${formatList(patterns)}</p>`}
    ${busy && html`<p class="quiet late" role="status">Another device is verifying its copy…</p>`}
    ${error && html`<${ErrorNote} error=${error}/>`}
    <div class="buttons"><button onClick=${onClose}>Cancel</button>
      <button class="main" disabled=${busy} onClick=${() => run(apply)}>Apply</button></div><//>`;
}

/**
 * Starts to sync the share `name`, or asks what to sync if that is "". `synced` lists the group's synced folders, and
 * `onDialog` opens another dialog of the `Group` view.
 */
export function SyncDialog({ group, name, files, synced, onDialog, onClose }) {
  const [chosen, setChosen] = useState(name || null);
  if (chosen !== null) {
    return html`<${StartDialog} group=${group} name=${chosen} files=${files} onClose=${onClose}/>`;
  }
  const isSynced = (share) => synced.some((folder) => folder.name === share);
  const folders = files
    .filter((file) => file.kind === "folder" && !isSynced(file.name))
    .slice(0, ENTRIES_SHOWN);
  const folderButton = (
    file,
  ) => html`<li key=${file.name}><button class="name" onClick=${() => setChosen(file.name)}>
    <${Icon} name=${iconOf(file)}/><${SafeName}>${file.name}<//></button></li>`;
  return html`<${Dialog} title="Choose what to sync" onClose=${onClose}>
    <h3>${canWrite(group) ? "Work together in a folder" : "Keep one folder up to date"}</h3>
    ${folders.length > 0 && html`<ul class="chooser" aria-label="Shared folders">${folders.map(folderButton)}</ul>`}
    ${
      canWrite(group) &&
      html`<div class="row"><button onClick=${() => onDialog("new-folder")}>New folder…</button>
      <button onClick=${() => onDialog("share")}>A folder on this device…</button></div>`
    }
    <h3>Download everything</h3>
    <p class="quiet">This device gets all files of ${group.name}, and their updates. Your changes to them are not shared.</p>
    <div class="row"><button disabled=${isSynced("")} onClick=${() => setChosen("")}>Download everything…</button></div><//>`;
}

/**
 * Start to sync a group, or its share `name`, and return true unless the user cancels. `path` defaults to the share's
 * working copy, or else to its default directory. Ask first if local files would be published.
 */
export async function startSync(
  group,
  name,
  { path = "", publishes = canWrite(group), deselected = [] } = {},
) {
  const request = {
    shared: targetOf({ group: group.name, name }),
    path: path || (await callAction("ui.sync_target", { group: group.name, name })),
    mode: publishes ? "two-way" : "receive-only",
    exclude: deselected.map(exactPattern),
  };
  if (publishes && !(await confirmPublishing(request, { yes: "Sync both ways" }))) {
    return false;
  }
  const { warnings } = await callAction("sync.add", request);
  showToast(warnings[0] ?? `Started to sync ${name || group.name} in ${request.path}.`);
  return true;
}

export const showStartDialog = (group, file) =>
  showDialog(
    (close) => html`<${StartDialog} group=${group} name=${file.name} files=${[file]} onClose=${close}/>`,
  );

/** Asks where and what to sync of a group, or of its share `name`. */
function StartDialog({ group, name, files, onClose }) {
  const mayPublish = Boolean(name) && canWrite(group);
  const [publishes, setPublishes] = useState(mayPublish);
  const [deselected, setDeselected] = useState([]);
  const [path, setPath] = useState("");
  const [isPicking, setPicking] = useState(false);
  const [busy, error, run] = useAction();
  const target = useQuery("ui.sync_target", { group: group.name, name }, null, 0).data;
  const roomBytes = useQuery(!path && "ui.sync_room", { group: group.name, name }, null, 0).data;
  const start = async () => {
    if (await startSync(group, name, { path, publishes, deselected })) {
      onClose();
    }
  };
  if (isPicking) {
    return html`<${FilePicker} title=${`Choose a folder to sync ${name || group.name} to`} confirmLabel="Sync to"
      onChosen=${(chosen) => setPath(name && chosen.name !== name ? `${chosen.path}/${name}` : chosen.path)}
      onClose=${() => setPicking(false)}/>`;
  }
  return html`<${Dialog} title=${`Sync ${name || group.name}`} onClose=${onClose}>
    <p>The selected files, and new ones, are downloaded to <code>${path || target || "…"}</code></p>
    ${
      files.length > 0 &&
      html`<${Tree} group=${group.name} name=${name} files=${files} deselected=${deselected} onChange=${setDeselected}
      roomBytes=${path ? Infinity : (roomBytes ?? Infinity)}/>`
    }
    ${
      mayPublish &&
      html`<label class="row"><input type="checkbox" checked=${publishes} onChange=${() => setPublishes(!publishes)}/>Sync my changes to the group</label>`
    }
    ${error && html`<${ErrorNote} error=${error}/>`}
    <div class="buttons"><button onClick=${() => setPicking(true)}>Another folder…</button>
      <button class="main" disabled=${busy} onClick=${() => run(start)}>Start syncing</button></div><//>`;
}
