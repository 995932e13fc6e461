// The dialogs that rename, move and delete entries of a folder that this device syncs.

import { html, useState } from "/preact.js";
import { ApiError, callAction } from "/api.js";
import { Dialog, ErrorNote, Icon, SafeName, showDialog, showPrompt, showToast } from "/components.js";
import { NAMES_SHOWN, formatList, pluralize } from "/format.js";
import { runSingleJob } from "/jobs.js";
import { useQuery } from "/queries.js";
import { shareRef } from "/routes.js";

const nameOf = (entry) => entry.path.split("/").pop();
const parentsOf = (entry) => entry.path.split("/").slice(0, -1);
const isIn = (entry, folder) => parentsOf(entry).join("/") === folder.join("/");
const titleOf = (entries) => (entries.length === 1 ? nameOf(entries[0]) : pluralize(entries.length, "item"));
const move = ({ group, name, path }, parts) =>
  callAction("ui.move", { group, name, path, new_path: parts.join("/") });

/** Name the files at or below the entries whose public links from this device end if the entries leave their paths. */
function EndingLinks({ entries }) {
  const [{ group, name }] = entries;
  const { data: links = [] } = useQuery("links.list", {});
  const linked = links
    .filter((link) => !link.ended_at)
    .filter((link) => link.group === group && link.name === name)
    .filter((link) => entries.some(({ path }) => `${link.path}/`.startsWith(`${path}/`)))
    .map(nameOf);
  const names = [...new Set(linked)];
  return (
    names.length > 0 &&
    html`<p class="note waiting" role="alert"><span>This ends the public link to <${SafeName}>${formatList(names)}<//>.</span></p>`
  );
}

export const renameEntry = (entry) =>
  showPrompt({
    title: `Rename ${nameOf(entry)}`,
    note: html`<${EndingLinks} entries=${[entry]}/>`,
    yes: "Rename",
    field: { label: "New name", value: nameOf(entry) },
    work: (typed) => typed === nameOf(entry) || move(entry, [...parentsOf(entry), typed.normalize()]),
  });

/** Whether this device can rename, move and delete an item of a shared folder. `row` is the share's transfer. */
export function mayEdit({ file, entry, mark }, row) {
  const isOnDisk = entry?.kind === "file" ? Boolean(mark) : mark === "here";
  return Boolean(isOnDisk && row?.is_auto_published && file.may_replace);
}

/** Ask for confirmation, and delete entries of one share. Resolves to whether all of them were deleted. */
export async function deleteEntries(entries) {
  const isOne = entries.length === 1;
  const isConfirmed = await showPrompt({
    title: `Delete ${titleOf(entries)}?`,
    text: isOne
      ? "It is deleted for everyone. You can restore it under Trash."
      : html`<${SafeName}>${formatList(entries.map(nameOf))}<//> are deleted for everyone. You can restore them under Trash.`,
    note: html`<${EndingLinks} entries=${entries}/>`,
    yes: "Delete",
    danger: true,
  });
  // The deletion happens in the group, so that a folder's ignored and unpublished files stay on this device, and no
  // question about a mass deletion follows. One file is deleted here, which also works offline.
  const [{ group, name, path, kind }] = entries;
  const remove = () =>
    isOne && kind === "file"
      ? callAction("ui.delete_file", { group, name, path })
      : callAction("ui.remove_paths", { group, name, paths: entries.map((entry) => entry.path) });
  return isConfirmed && runSingleJob("Deleting", { name: titleOf(entries) }, remove);
}

/** Ask for a folder, and move entries of one share there. Resolves to whether any may have moved. */
export async function moveEntries(entries) {
  const target = await showDialog((close) => html`<${MoveDialog} entries=${entries} onClose=${close}/>`);
  if (!target) {
    return false;
  }
  const moving = entries.filter((entry) => !isIn(entry, target));
  const [{ group, name }] = entries;
  const newPaths = moving.map((entry) => [entry.path, [...target, nameOf(entry)].join("/")]);
  let isAttempted = false;
  await runSingleJob("Moving", { name: titleOf(moving) }, async () => {
    const errors = await callAction("ui.move_paths", {
      group,
      name,
      new_paths: Object.fromEntries(newPaths),
    });
    isAttempted = true;
    const reasons = Object.values(errors);
    if (reasons.length) {
      const movedCount = moving.length - reasons.length;
      throw new ApiError({
        message: `Moved ${movedCount} of ${pluralize(moving.length, "item")}.`,
        details: reasons.slice(0, NAMES_SHOWN),
      });
    }
    showToast(`Moved ${titleOf(moving)} to ${target.at(-1) ?? name}.`);
  });
  return isAttempted;
}

/** `onClose` gets the chosen folder, as the folder names below the share, or nothing. */
function MoveDialog({ entries, onClose }) {
  const [target, setTarget] = useState(parentsOf(entries[0]));
  return html`<${Dialog} title=${`Move ${titleOf(entries)}`} onClose=${onClose}>
    <div class="row"><button class="plain" aria-label="Parent folder" disabled=${!target.length}
        onClick=${() => setTarget(target.slice(0, -1))}><${Icon} name="up"/></button>
      <strong class="grow" role="status"><${SafeName}>${[entries[0].name, ...target].join(" › ")}<//></strong></div>
    <${Subfolders} key=${target.join("/")} entries=${entries} parent=${target} onOpen=${setTarget}/>
    <${EndingLinks} entries=${entries}/>
    <div class="buttons"><button onClick=${() => onClose()}>Cancel</button>
      <button class="main" disabled=${entries.every((entry) => isIn(entry, target))} onClick=${() => onClose(target)}>Move here</button></div><//>`;
}

/** The folders in `parent` to which the `entries` can move. Those that this device does not sync are disabled. */
function Subfolders({ entries, parent, onOpen }) {
  const { data, error } = useQuery("ui.browse", { shared: [shareRef(entries[0]), ...parent].join("/") });
  if (error) {
    return html`<${ErrorNote} error=${error}/>`;
  }
  const folders = data?.entries
    .map((folder, index) => ({ ...folder, isHere: Boolean(data.marks[index]) }))
    .filter((folder) => folder.kind === "folder" && !entries.some(({ path }) => path === folder.path));
  const item = (folder) => html`<li key=${folder.path}><button class="plain" disabled=${!folder.isHere}
    onClick=${() => onOpen(folder.path.split("/"))}><${Icon} name="folder"/><${SafeName}>${nameOf(folder)}<//></button></li>`;
  return html`<ul class="tree" aria-label="Folders">${folders?.map(item)}
    ${folders?.length === 0 && html`<li><p class="quiet">No subfolders</p></li>`}</ul>`;
}
