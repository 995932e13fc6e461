// The dialogs that rename, move and delete an entry of a folder that this device syncs.

import { html, useState } from "/preact.js";
import { callAction } from "/api.js";
import {
  Dialog,
  ErrorNote,
  Icon,
  SafeName,
  showDialog,
  showPrompt,
  showToast,
  useAction,
} from "/components.js";
import { formatList } from "/format.js";
import { useQuery } from "/queries.js";
import { shareRef } from "/routes.js";

const nameOf = (entry) => entry.path.split("/").pop();
const parentsOf = (entry) => entry.path.split("/").slice(0, -1);
const move = ({ group, name, path }, parts) =>
  callAction("ui.move", { group, name, path, new_path: parts.join("/") });

/** Name the files at or below an entry whose public links from this device end if the entry leaves its path. */
function EndingLinks({ entry: { group, name, path } }) {
  const { data: links = [] } = useQuery("links.list", {});
  const linked = links
    .filter((link) => !link.ended_at)
    .filter((link) => link.group === group && link.name === name && `${link.path}/`.startsWith(`${path}/`))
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
    note: html`<${EndingLinks} entry=${entry}/>`,
    yes: "Rename",
    field: { label: "New name", value: nameOf(entry) },
    work: (typed) => typed === nameOf(entry) || move(entry, [...parentsOf(entry), typed.normalize()]),
  });

export function deleteEntry(entry) {
  const { group, name, path, kind } = entry;
  return showPrompt({
    title: `Delete ${nameOf(entry)}?`,
    text: "It is deleted for everyone. You can restore it under Trash.",
    note: html`<${EndingLinks} entry=${entry}/>`,
    yes: "Delete",
    danger: true,
    // A folder is deleted in the group, so that its ignored and unpublished files stay on this device.
    work: () =>
      kind === "file"
        ? callAction("ui.delete_file", { group, name, path })
        : callAction("client.rm", { shared: `${shareRef(entry)}/${path}` }),
  });
}

export const moveEntry = (entry) =>
  showDialog((close) => html`<${MoveDialog} entry=${entry} onClose=${close}/>`);

function MoveDialog({ entry, onClose }) {
  const [target, setTarget] = useState(parentsOf(entry));
  const [busy, error, run] = useAction();
  const place = target.at(-1) ?? entry.name;
  const submit = () =>
    run(async () => {
      await move(entry, [...target, nameOf(entry)]);
      onClose();
      showToast(`Moved ${nameOf(entry)} to ${place}.`);
    });
  return html`<${Dialog} title=${`Move ${nameOf(entry)}`} onClose=${onClose}>
    <div class="row"><button class="plain" aria-label="Parent folder" disabled=${!target.length}
        onClick=${() => setTarget(target.slice(0, -1))}><${Icon} name="up"/></button>
      <strong class="grow" role="status"><${SafeName}>${[entry.name, ...target].join(" › ")}<//></strong></div>
    <${Subfolders} key=${target.join("/")} entry=${entry} parent=${target} onOpen=${setTarget}/>
    <${EndingLinks} entry=${entry}/>
    ${error && html`<${ErrorNote} error=${error}/>`}
    <div class="buttons"><button onClick=${() => onClose()}>Cancel</button>
      <button class="main" disabled=${busy || target.join("/") === parentsOf(entry).join("/")} onClick=${submit}>Move here</button></div><//>`;
}

/** The folders in `parent` to which `entry` can move. Those that this device does not sync are disabled. */
function Subfolders({ entry, parent, onOpen }) {
  const { data, error } = useQuery("ui.browse", { shared: [shareRef(entry), ...parent].join("/") });
  if (error) {
    return html`<${ErrorNote} error=${error}/>`;
  }
  const folders = data?.entries
    .map((folder, index) => ({ ...folder, isHere: Boolean(data.marks[index]) }))
    .filter((folder) => folder.kind === "folder" && folder.path !== entry.path);
  const item = (folder) => html`<li key=${folder.path}><button class="plain" disabled=${!folder.isHere}
    onClick=${() => onOpen(folder.path.split("/"))}><${Icon} name="folder"/><${SafeName}>${nameOf(folder)}<//></button></li>`;
  return html`<ul class="tree" aria-label="Folders">${folders?.map(item)}
    ${folders?.length === 0 && html`<li><p class="quiet">No subfolders</p></li>`}</ul>`;
}
