// The file browser of a group. `Shares` lists the top level and searches all shares, and `Folder` lists a
// folder inside one share. Both have a bar with bulk actions for the selected rows.
//
// `file` is a share, and an `entry` is a path inside a shared folder. `localOf(file)` returns the share's
// state on this device.

import { html, useMemo, useState } from "/preact.js";
import { ApiError } from "/api.js";
import { ErrorNote, Icon, SafeName, showToast } from "/components.js";
import { deleteEntries, mayEdit, moveEntries } from "/edit.js";
import { NAMES_SHOWN, formatList, pluralize } from "/format.js";
import { FileTable } from "/gallery.js";
import { runJob, runSingleJob } from "/jobs.js";
import { folderRoute, withSearch } from "/routes.js";
import {
  COLUMNS,
  Cells,
  confirmRemoval,
  escapePattern,
  itemStatus,
  patternOf,
  removeShare,
  shareStatus,
  startDownload,
} from "/rows.js";
import { itemOfShare, sortItems, useFolder, useSearch } from "/sources.js";
import { MARKED_MAX, arraySource, useSelection } from "/table.js";

const PATTERN_BYTES_MAX = 60_000; // The daemon accepts request bodies of up to 64 KiB.

/** Download the files of a share that match the patterns in `only`, or all files if it is empty. */
async function downloadPatterns(file, only) {
  if (only.length > MARKED_MAX + 1 || new Blob([JSON.stringify(only)]).size > PATTERN_BYTES_MAX) {
    throw new ApiError({
      message: `Too many files of ${file.name} are selected individually.`,
      hint: "Select fewer, or the whole folder.",
    });
  }
  await startDownload(file, only);
}

/** Return a value that changes whenever the local state of a share's files may have changed. */
const revisionOf = ({ row, gets }) => `${row?.state} ${row?.manifest_id} ${row?.reason} ${gets}`;

/** Shows the bulk actions while rows are selected, and otherwise its children. */
function SelectionBar({ selection, onGet, onRemove, onMove, onDelete, children }) {
  if (!selection.count) {
    return html`<div class="bar quiet" role="status">${children}</div>`;
  }
  const clearAfter = (work) => async () => (await work()) && selection.clear();
  return html`<div class="bar chosen"><strong role="status">${selection.count.toLocaleString("en")} selected</strong>
    <button class="main" onClick=${clearAfter(onGet)}><${Icon} name="down"/>Download</button>
    ${onMove && html`<button onClick=${clearAfter(onMove)}>Move…</button>`}
    ${onDelete && html`<button class="danger" onClick=${clearAfter(onDelete)}>Delete</button>`}
    ${onRemove && html`<button class="danger" onClick=${clearAfter(onRemove)}>Remove</button>`}
    <button class="plain" onClick=${selection.clear}>Clear</button></div>`;
}

const Empty = ({ title, children }) => html`<div class="empty"><h2>${title}</h2>${children}</div>`;

/** The top level of a group. A search also covers the contents of its shared folders. */
export function Shares({ group, files, localOf, search, order, onOrder, onOpen, sourceRef }) {
  const shares = useMemo(() => files.map(itemOfShare), [files]);
  // Search local folders first, because their manifests need no fetch. Then search the newest first.
  const folders = useMemo(
    () =>
      files
        .filter((file) => file.kind === "folder")
        .sort(
          (a, b) => Boolean(localOf(b).row) - Boolean(localOf(a).row) || (a.shared_at < b.shared_at ? 1 : -1),
        ),
    [files],
  );
  const canBeRead = (file) => Boolean(file.seeders || file.leechers || file.as_of || localOf(file).row);
  const nested = useSearch(folders, search, canBeRead, (file) => revisionOf(localOf(file)));
  const items = useMemo(() => {
    const text = search.normalize().toLowerCase();
    return sortItems(
      [...shares.filter((item) => item.name.toLowerCase().includes(text)), ...nested.items],
      order,
    );
  }, [shares, nested.items, search, order]);
  const source = useMemo(() => arraySource(items), [items]);
  const selection = useSelection(source, Infinity);
  const selected = selection.count ? items.filter(selection.has) : [];

  const downloadSelected = () => {
    const wanted = new Map(); // The selected entries, by share name. A null entry is the whole share.
    for (const item of selected.filter((candidate) => itemStatus(candidate, localOf(candidate.file)).get)) {
      if (!wanted.has(item.file.name)) {
        wanted.set(item.file.name, { name: item.file.name, file: item.file, entries: [] });
      }
      wanted.get(item.file.name).entries.push(item.entry);
    }
    if (!wanted.size) {
      showToast("The selected files are already downloaded or downloading.");
    }
    return runJob("Downloading", [...wanted.values()], ({ file, entries }) =>
      downloadPatterns(file, entries.includes(null) ? [] : entries.map(patternOf)),
    );
  };
  const mayRemove = selected.every((item) => !item.entry && item.file.may_manage);
  const removeSelected = async () => {
    const selectedShares = selected.map((item) => item.file);
    if (!(await confirmRemoval(group, selectedShares))) {
      return false;
    }
    return runJob("Removing", selectedShares, removeShare);
  };
  const isComplete = !nested.pending && !nested.unsearched && !nested.failed.length;
  return html`<${FileTable} sourceRef=${sourceRef} label=${`Files of ${group.name}`} source=${source} columns=${COLUMNS} order=${order} onOrder=${onOrder}
    selection=${selection}
      cells=${(item) => html`<${Cells} item=${item} local=${localOf(item.file)} group=${group} onOpen=${onOpen}/>`}>
      ${!items.length && search && !nested.pending && html`<${Empty} title=${isComplete ? "No matching files" : "Nothing found so far"}/>`}
      ${
        !items.length &&
        !search &&
        html`<${Empty} title="There are no files here yet">
        ${
          group.role !== "reader" &&
          html`
          <p>Drop files here, or choose Add. Everyone in ${group.name} can then download them.</p>`
        }<//>`
      }<//>
    <${SelectionBar} selection=${{ ...selection, count: selected.length }} onGet=${downloadSelected} onRemove=${mayRemove && removeSelected}>
      ${
        search
          ? html`<${SearchState} group=${group.name} search=${search} count=${items.length} ...${nested}/>`
          : items.length > 0 && pluralize(items.length, "item")
      }<//>`;
}

/** The progress of a search across folders. See `useSearch` for the props. */
function SearchState({ group, search, count, pending, failed, truncated, unsearched, searchMore }) {
  const abbreviatedList = (names, show) => [
    ...names.slice(0, NAMES_SHOWN).flatMap((name, index) => [index > 0 && ", ", show(name)]),
    names.length > NAMES_SHOWN && ` and ${names.length - NAMES_SHOWN} others`,
  ];
  const link = (name) =>
    html`<a href=${withSearch(folderRoute(group, [name]), search)}><${SafeName}>${name}<//></a>`;
  return html`<span>${count.toLocaleString("en")} found.${pending > 0 && ` Searching ${pluralize(pending, "folder")}…`}</span>
    ${truncated.length > 0 && html`<span>More results in ${abbreviatedList(truncated, link)}.</span>`}
    ${failed.length > 0 && html`<span class="state waiting">Could not search: ${abbreviatedList(failed, link)}.</span>`}
    ${
      unsearched > 0 &&
      !pending &&
      html`<span class="state waiting">Not searched yet: ${pluralize(unsearched, "folder")}.</span>
      <button class="small" onClick=${searchMore}>Search more</button>`
    }`;
}

/** Return a pattern for everything in a folder, or for the names that contain `search` in any letter case. */
function patternOfAll(path, search) {
  const anyCase = (letter) => {
    const [lower, upper] = [letter.toLowerCase(), letter.toUpperCase()];
    return lower !== upper && lower.length === upper.length ? `[${lower}${upper}]` : escapePattern(letter);
  };
  const folder = path.map((name) => `/${escapePattern(name)}`).join("");
  if (!search) {
    return `${folder}/**`;
  }
  return `${folder}/**/*${[...search.normalize()].map(anyCase).join("")}*`;
}

/**
 * Return the entries of the selected rows of a synced folder, without those inside another selected entry. Throws an
 * `ApiError` if any of them cannot be changed on this device.
 */
async function editableEntries(source, selection, row) {
  let items = [...selection.marked.values()];
  if (selection.isAll) {
    const all = await source.load(0, source.total);
    if (all.length !== source.total) {
      throw new ApiError({ message: "The list could not be read, or has just changed.", hint: "Try again." });
    }
    items = all.filter(selection.has);
  }
  const absent = items.filter((item) => !mayEdit(item, row)).map((item) => item.name);
  if (absent.length) {
    throw new ApiError({
      message: `This device does not have all of ${formatList(absent)}. Nothing was changed.`,
      hint: "Select only what is synced.",
    });
  }
  // The results of a search can include both a folder and its files.
  const paths = new Set(items.map((item) => item.entry.path));
  const isNested = ({ path }) =>
    path.split("/").some((_, depth, names) => paths.has(names.slice(0, depth).join("/")));
  return items.map((item) => item.entry).filter((entry) => !isNested(entry));
}

/** A folder inside the current version of the share `file`. `path` lists the folder names below the share. */
export function Folder({ group, file, path, localOf, search, order, onOrder, onOpen, sourceRef }) {
  const local = localOf(file);
  const status = shareStatus(file, local);
  const [tries, setTries] = useState(0);
  const source = useFolder(file, path, search, order, `${revisionOf(local)} ${tries} ${file.seeders > 0}`);
  const selection = useSelection(source, MARKED_MAX);
  const downloadSelected = () =>
    runSingleJob("Downloading", file, () => {
      const marked = [...selection.marked.values()].map((item) => patternOf(item.entry));
      if (!selection.isAll) {
        return downloadPatterns(file, marked);
      }
      const isWhole = !path.length && !search && !marked.length;
      return downloadPatterns(
        file,
        isWhole ? [] : [patternOfAll(path, search), ...marked.map((pattern) => `!${pattern}`)],
      );
    });
  const editSelected = (edit) => async () => {
    let entries;
    const isRead = await runSingleJob("Reading", file, async () => {
      entries = await editableEntries(source, selection, local.row);
    });
    return isRead && edit(entries);
  };
  const isEditable = local.row?.is_auto_published && file.may_replace;
  const isGone = source.error?.code === "no-such-path";
  const placeholder = () => {
    if (source.isLoading) {
      return html`<p class="empty late" role="status">
        ${source.isFetching ? "Fetching the list…" : "Reading the list…"}</p>`;
    }
    if (isGone) {
      return html`<${Empty} title=${`The current version of ${file.name} has no such folder`}/>`;
    }
    if (source.total || source.error) {
      return null;
    }
    return html`<${Empty} title=${search ? "No matching files" : "This folder is empty"}/>`;
  };
  return html`${
    source.error &&
    !isGone &&
    html`<${ErrorNote} error=${source.error}>
    <button onClick=${() => setTries(tries + 1)}>Try again</button><//>`
  }
    <${FileTable} sourceRef=${sourceRef} label=${`Files in ${path.at(-1) ?? file.name}`} source=${source} order=${order} onOrder=${onOrder} selection=${selection}
      columns=${COLUMNS.filter((column) => column.name !== "copies")}
      cells=${(item) => html`<${Cells} item=${{ ...item, file }} hasCopies=${false} local=${local} group=${group} onOpen=${onOpen}/>`}>
      ${placeholder()}<//>
    <${SelectionBar} selection=${selection} onGet=${downloadSelected}
      onMove=${isEditable && editSelected(moveEntries)} onDelete=${isEditable && editSelected(deleteEntries)}>
      ${source.total > 0 && html`<span>${search ? `${source.total.toLocaleString("en")} found.` : pluralize(source.total, "item")}</span>`}
      ${status.tone && html`<span class=${`state ${status.tone}`}><${SafeName}>${file.name}<//>: ${status.text}</span>`}<//>`;
}
