// The Changes and Trash tabs of a group, and the "Show in folder" action.

import { html, useEffect, useState } from "/preact.js";
import { callAction } from "/api.js";
import {
  CopyField,
  Dialog,
  ErrorNote,
  Menu,
  SafeName,
  showDialog,
  showPrompt,
  showToast,
  useAction,
} from "/components.js";
import { formatSize, formatTime, pluralize } from "/format.js";
import { purgePath } from "/purge.js";
import { useQuery } from "/queries.js";
import { isAdmin } from "/roles.js";
import { folderRoute } from "/routes.js";

const SHARES_AT_FIRST = 20;
const SEARCH_DEBOUNCE_MS = 300; // Each search reads the history again.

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
            html`<p>No file manager could be opened. This is the path on the device that runs Trimaran:</p>
              <${CopyField} text=${path} label="Path"/>`,
          ),
    (error) => showMessage("Show in folder", html`<${ErrorNote} error=${error}/>`),
  );

/** Reveal the local copy of the share `name` in `group`. `path` is relative to the share. */
export const showInFolder = (group, name, path) =>
  reveal("ui.show_in_folder", { group, name, path: path || "" });

/** Query a listing that covers the most recently changed shares. Returns it, and the elements to show below its rows. */
function useListing(action, args, changes) {
  const [shares, setShares] = useState(SHARES_AT_FIRST);
  const { data, error } = useQuery(action, { ...args, shares }, changes);
  const footer = html`${error && html`<${ErrorNote} error=${error}/>`}
    ${!data && !error && html`<p class="quiet late" role="status">Reading the history…</p>`}
    ${data?.total > data?.rows.length && html`<p class="quiet">Showing the newest of ${pluralize(data.total, "item")}.</p>`}
    ${data?.warnings.map((warning) => html`<p class="quiet" key=${warning}>${warning}</p>`)}
    ${data?.has_more_shares && html`<div><button onClick=${() => setShares(shares * 2)}>Look further back</button></div>`}`;
  return [data, footer];
}

/** Return a value that changes with each new version, and when a share is deleted. */
const revisionOf = (files) => files.reduce((sum, file) => sum + file.version, 0);

export function Changes({ group, files }) {
  const [listing, footer] = useListing("ui.changes", { group: group.name }, revisionOf(files));
  const folders = new Set(files.filter((file) => file.kind === "folder").map((file) => file.name));
  const item = ({ name, at, text }) => html`<li><${SafeName}>${text}<//>
    <p class="quiet">${formatTime(at)}${folders.has(name) && html` in <a href=${folderRoute(group.name, [name])}><${SafeName}>${name}<//></a>`}</p></li>`;
  return html`<section class="history" aria-label="Recent changes">
    ${listing?.total === 0 && html`<p>Nothing has changed yet.</p>`}<ul>${listing?.rows.map(item)}</ul>${footer}</section>`;
}

const pathOf = ({ name, path }) => (path ? `${name}/${path}` : name);

async function restoreLocal(row) {
  try {
    await callAction("ui.restore", { id: row.id });
    showToast(`Restored ${pathOf(row)}.`);
  } catch (failure) {
    if (failure.code !== "target-exists") {
      throw failure;
    }
    const text = `${pathOf(row)} already exists and will not be overwritten. You can restore the file into a new folder.`;
    if (await showPrompt({ title: "The original path is in use", text, yes: "Restore into a new folder" })) {
      const restored = await callAction("ui.restore", { id: row.id, beside: true });
      showMessage(
        "Restored",
        html`<p>The file was restored to:</p><${CopyField} text=${restored.stored_at} label="Path"/>`,
      );
    }
  }
}

async function restoreInGroup(group, row) {
  const { warnings = [] } = await callAction("client.restore", {
    shared: `${group}/${pathOf(row)}`,
    file_id: row.file_id || null,
  });
  showToast([`Restored ${pathOf(row)}.`, ...warnings].join(" "));
}

/** One list of deleted files, deleted shares, and local changes that were replaced. `files` are the group's shares. */
export function Trash({ group, files }) {
  const [typed, setTyped] = useState("");
  const [search, setSearch] = useState("");
  useEffect(() => {
    const timer = setTimeout(() => setSearch(typed), SEARCH_DEBOUNCE_MS);
    return () => clearTimeout(timer);
  }, [typed]);
  const [busy, error, run, clearError] = useAction();
  const [listing, footer] = useListing("ui.trash", { group: group.name, search }, [busy, revisionOf(files)]);
  const restoreButton = (row) => {
    if (row.file_id && !isAdmin(group)) {
      return html`<span class="quiet">Ask an admin</span>`;
    }
    const mayRestore = row.id || row.file_id || files.find((file) => file.name === row.name)?.may_replace;
    return html`<button class="small" disabled=${busy || !mayRestore} aria-label=${`Restore ${pathOf(row)}`}
      onClick=${() => run(() => (row.id ? restoreLocal(row) : restoreInGroup(group.name, row)))}>Restore</button>`;
  };
  const menuItems = (row) => [
    row.is_on_disk && { text: "Show in folder", onClick: () => reveal("ui.show_trashed", { id: row.id }) },
    !row.id &&
      row.path &&
      files.find((file) => file.name === row.name)?.may_manage && {
        text: "Delete from all versions",
        danger: true,
        onClick: () => run(() => purgePath({ ...row, group: group.name })),
      },
  ];
  const item = (row) => html`<li class="row" key=${row.id || row.file_id || pathOf(row)}>
    <div class="grow"><${SafeName}>${pathOf(row)}<//>
      <p class="quiet"><bdi>${row.text}</bdi> · ${formatTime(row.at)} · ${formatSize(row.size_bytes)}</p></div>
    <${Menu} label=${`Actions for ${pathOf(row)}`} items=${menuItems(row)}/>
    ${restoreButton(row)}</li>`;
  return html`<section class="history" aria-label="Trash">
    <div class="row"><p class="quiet grow">Deleted files are kept for up to 30 days. For the earlier versions of a file, open it.</p>
      ${
        (typed || search || listing?.total > 8) &&
        html`<input type="search" aria-label="Search the trash" placeholder="Search" value=${typed}
        onInput=${(event) => setTyped(event.target.value)}/>`
      }</div>
    ${error && html`<${ErrorNote} error=${error} onClose=${clearError}/>`}
    ${listing?.total === 0 && html`<p>${search ? "No matching files in the trash." : "The trash is empty."}</p>`}
    <ul>${listing?.rows.map(item)}</ul>${footer}</section>`;
}
