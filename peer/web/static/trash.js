// Views for recovering files: the Trash tab (this device's trash, and the shares that were removed from the
// group), and the "Show in folder" action.

import { html, useState } from "/preact.js";
import { callAction } from "/api.js";
import {
  CopyField,
  Dialog,
  ErrorNote,
  Menu,
  showDialog,
  showPrompt,
  showToast,
  useAction,
} from "/components.js";
import { formatDate, formatSize, formatTime, pluralize } from "/format.js";
import { useQuery } from "/queries.js";
import { isAdmin } from "/roles.js";
import { shareRef } from "/routes.js";

const FOLDERS_SHOWN = 10;
const DELETED_SHOWN = 20;
const REMOVED_MAX = 200;
const REASONS = {
  replaced: "Replaced by a new version",
  dropped: "Deleted in a new version",
  changed: "Modified locally",
  shared: "Shared from this device",
};
const reasonOf = ({ reason, path }) =>
  reason === "changed" && /\.conflict-[^/]*$/.test(path) ? "Conflict" : REASONS[reason];

const showMessage = (title, content) => {
  showDialog((close) => html`<${Dialog} title=${title} onClose=${close}>${content}<//>`);
};

/** Call an action that opens the file manager. If there is no file manager, display the path instead. */
const reveal = (action, args) =>
  callAction(action, args).then(
    ({ path, is_shown }) =>
      is_shown
        ? showToast(`Showing ${path} in the file manager`)
        : showMessage(
            "File location",
            html`<p>No file manager could be opened. This is the path on the device that runs the daemon:</p>
              <${CopyField} text=${path} label="Path"/>`,
          ),
    (error) => showMessage("Show in folder", html`<${ErrorNote} error=${error}/>`),
  );

/** Reveal the local copy of the share `name` in `group`. `path` is relative to the share. */
export const showInFolder = (group, name, path) =>
  reveal("ui.show_in_folder", { group, name, path: path || "" });

/** The Trash tab. `files` are the group's shares. Each folder costs a query, so recently changed ones come first. */
export function Trash({ group, files }) {
  const [count, setCount] = useState(FOLDERS_SHOWN);
  const folders = files
    .filter((file) => file.kind === "folder" && file.version > 1)
    .sort((a, b) => b.shared_at.localeCompare(a.shared_at));
  return html`${folders.slice(0, count).map((folder) => html`<${DeletedFiles} key=${folder.name} folder=${folder}/>`)}
    ${count < folders.length && html`<div><button onClick=${() => setCount(count + FOLDERS_SHOWN)}>Look in more folders</button></div>`}
    <${RemovedShares} group=${group}/><${LocalTrash} group=${group.name}/>`;
}

/** The files that any member has deleted from a shared folder, newest first. */
function DeletedFiles({ folder }) {
  const [isAll, setAll] = useState(false);
  const [busy, error, run, clearError] = useAction();
  const shared = shareRef(folder);
  const { data, error: loadError } = useQuery("files.deleted_from", { shared }, folder.version);
  if (loadError) {
    return html`<p class="quiet">The deleted files of <bdi>${folder.name}</bdi> cannot be listed: ${loadError.message}</p>`;
  }
  if (!data?.files.length && !data?.warnings.length) {
    return null;
  }
  const restore = ({ path }) =>
    run(async () => {
      const { warnings } = await callAction("client.restore", {
        shared: `${shareRef(folder)}/${path}`,
      });
      showToast([`Restored ${path} for everyone.`, ...warnings].join(" "));
    });
  const shown = data.files.slice(isAll ? 0 : -DELETED_SHOWN).reverse();
  const row = (file) => html`<tr key=${file.path}>
    <td title=${file.path}><bdi>${file.path}</bdi></td><td class="wide-only quiet"><bdi>${file.removed_by}</bdi></td>
    <td class="wide-only quiet">${formatTime(file.removed_at)}</td><td class="number quiet">${formatSize(file.size_bytes)}</td>
    <td class="number"><button class="small" disabled=${busy || !folder.may_replace} aria-label=${`Restore ${file.path} to ${folder.name}`}
      onClick=${() => restore(file)}>Restore</button></td></tr>`;
  return html`<section class="trash" aria-label=${`Deleted from ${folder.name}`}>
    <h2>Deleted from <bdi>${folder.name}</bdi></h2>
    ${data.warnings.map((warning) => html`<p class="quiet" key=${warning}>${warning}</p>`)}
    ${error && html`<${ErrorNote} error=${error} onClose=${clearError}/>`}
    ${shown.length > 0 && html`<table class="list"><${Head} why="By"/><tbody>${shown.map(row)}</tbody></table>`}
    ${shown.length < data.files.length && html`<div><button onClick=${() => setAll(true)}>Show all ${data.files.length}</button></div>`}</section>`;
}

function LocalTrash({ group }) {
  const [search, setSearch] = useState("");
  const [busy, error, run, clearError] = useAction();
  const { data: found, error: loadError } = useQuery("ui.trash", { group, search }, busy);
  const restore = ({ id, path }) =>
    run(async () => {
      try {
        showToast(`Restored: ${(await callAction("ui.restore", { id })).path}`);
      } catch (failure) {
        if (failure.code !== "target-exists") {
          throw failure;
        }
        const text = `${path} already exists and will not be overwritten. You can restore the file into a new folder.`;
        const title = "The original path is in use";
        if (!(await showPrompt({ title, text, yes: "Restore into a new folder" }))) {
          return;
        }
        const restored = await callAction("ui.restore", { id, beside: true });
        showMessage(
          "Restored",
          html`<p>The file was restored to:</p><${CopyField} text=${restored.stored_at} label="Path"/>`,
        );
      }
    });
  const relativePath = (row) => row.path.slice(row.stored_at.lastIndexOf("/.trimaran/trash/") + 1);
  return html`<section class="trash" aria-label="On this device">
    <div class="row"><div class="grow"><h2>On this device</h2>
        <p class="quiet">Files that new versions replaced or deleted are kept for up to 30 days.</p></div>
      ${
        (search || found?.total > 8) &&
        html`<input type="search" aria-label="Search the trash" placeholder="Search" value=${search}
        onInput=${(event) => setSearch(event.target.value)}/>`
      }</div>
    ${loadError && html`<${ErrorNote} error=${loadError}/>`}${error && html`<${ErrorNote} error=${error} onClose=${clearError}/>`}
    ${found?.total === 0 && html`<p>${search ? "No matching files in the trash." : "The trash is empty."}</p>`}
    ${
      found?.total > 0 &&
      html`<table class="list"><${Head} why="Reason"/><tbody>${found.rows.map(
        (row) => html`<tr key=${row.id}>
      <td title=${row.path}><bdi>${relativePath(row)}</bdi></td><td class="wide-only quiet">${reasonOf(row)}</td>
      <td class="wide-only quiet">${formatTime(row.trashed_at)}</td><td class="number quiet">${formatSize(row.size_bytes)}</td>
      <td class="number"><button class="small" disabled=${busy} aria-label=${`Restore ${relativePath(row)}`}
          onClick=${() => restore(row)}>Restore</button>
        ${
          !row.is_in_history &&
          html`<${Menu} label=${`Actions for ${relativePath(row)}`}
          items=${[{ text: "Show in folder", onClick: () => reveal("ui.show_trashed", { id: row.id }) }]}/>`
        }</td></tr>`,
      )}</tbody></table>`
    }
    ${
      found?.total > found?.rows.length &&
      html`<p class="quiet">
      Showing the newest of ${pluralize(found.total, "file")}. Search to find the others.</p>`
    }</section>`;
}

const Head = ({ why }) => {
  return html`<thead><tr><th>Name</th><th class="why wide-only">${why}</th><th class="when wide-only">When</th>
  <th class="size number">Size</th><th class="restore"><span class="unseen">Actions</span></th></tr></thead>`;
};

/** The shares that were removed from the group. Only admins can restore one that was removed by hand. */
function RemovedShares({ group }) {
  const [isAll, setAll] = useState(false);
  const [busy, error, run, clearError] = useAction();
  const { data: files, error: loadError } = useQuery("files.deleted", { group: group.name }, busy);
  if (loadError) {
    return html`<p class="quiet">The files that were removed from ${group.name} cannot be listed: ${loadError.message}</p>`;
  }
  if (!files?.length) {
    return null;
  }
  const restore = ({ name, file_id }) =>
    run(async () => {
      await callAction("client.restore", { shared: shareRef({ group: group.name, name }), file_id });
      showToast(`Restored ${name} to ${group.name}.`);
    });
  const shown = [...files].reverse().slice(0, isAll ? files.length : REMOVED_MAX);
  const restoreControl = (file) => {
    if (!isAdmin(group)) {
      return html`<span class="quiet">Until ${formatDate(file.retained_until)}</span>`;
    }
    return html`<button class="small" disabled=${busy} aria-label=${`Restore ${file.name} for the group`}
      title=${`Retained until ${formatDate(file.retained_until)}`} onClick=${() => restore(file)}>Restore</button>`;
  };
  return html`<section class="trash" aria-label="Removed from the group">
    <div><h2>Removed from ${group.name}</h2>
      <p class="quiet">A file and its versions can be restored as long as a replica or an online device has it.</p></div>
    ${error && html`<${ErrorNote} error=${error} onClose=${clearError}/>`}
    <table class="list"><${Head} why="By"/><tbody>${shown.map(
      (file) => html`<tr key=${file.file_id}>
      <td title=${file.name}><bdi>${file.name}</bdi></td><td class="wide-only quiet"><bdi>${file.removed_by}</bdi></td>
      <td class="wide-only quiet">${formatTime(file.removed_at)}</td><td class="number quiet">${formatSize(file.size_bytes)}</td>
      <td class="number">${restoreControl(file)}</td></tr>`,
    )}</tbody></table>
    ${shown.length < files.length && html`<div><button onClick=${() => setAll(true)}>Show all ${files.length}</button></div>`}</section>`;
}
