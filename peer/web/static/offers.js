// The two notices that lead a member to sync: the group's two-way folders that this device does not sync yet, and the
// local files that nothing will publish. An `unshared` item is an `Unshared` record from the daemon.

import { html, useState } from "/preact.js";
import { callAction } from "/api.js";
import { ErrorNote, Icon, SafeName, iconOf, useAction } from "/components.js";
import { formatList, formatSize } from "/format.js";
import { runJob, runSingleJob } from "/jobs.js";
import { useQuery } from "/queries.js";
import { canWrite } from "/roles.js";
import { showStartDialog, startSync } from "/selective_sync.js";
import { sharePath } from "/sharing.js";

const ITEMS_SHOWN = 3;
const LISTED_MAX = 100; // The daemon lists at most this many changes of a working copy.

/** Offers to sync the two-way `folders` with one click. `defaultParent` names the directory in which they go. */
export function SyncOffer({ group, folders, defaultParent }) {
  // The daemon's next list of offers would hide these too, but only after a delay.
  const [answered, setAnswered] = useState([]);
  const [busy, error, run, clearError] = useAction();
  const open = folders.filter((file) => !answered.includes(file.file_id));
  const first = open.length > 0 && { group: group.name, name: open[0].name };
  const roomBytes = useQuery(first && "ui.sync_room", first, null, 0).data;
  if (!open.length) {
    return null;
  }
  const hide = (files) => setAnswered((before) => [...before, ...files.map((file) => file.file_id)]);
  const accept = () =>
    runJob("Starting to sync", open, async ({ name, file_id }) => {
      if (await startSync(group, name)) {
        hide([{ file_id }]);
      }
    });
  const decline = async () => {
    await callAction("ui.decline_sync", { group: group.name, share_ids: open.map((file) => file.file_id) });
    hide(open);
  };
  const names = formatList(open.map((file) => file.name).sort());
  const sizeBytes = open.reduce((sum, file) => sum + file.size_bytes, 0);
  const isTooLarge = sizeBytes > (roomBytes ?? Infinity);
  return html`<section class="note offer" aria-label="Folders to sync">
    <span class="grow" role="status">Sync <strong><${SafeName}>${names}<//></strong> (${formatSize(sizeBytes)}) with your ${defaultParent} folder?
      ${isTooLarge && ` This device has room for ${formatSize(roomBytes)}.`}</span>
    <span class="buttons"><button disabled=${busy} onClick=${() => run(decline)}>No thanks</button>
      ${
        isTooLarge
          ? html`<button class="main" onClick=${() => showStartDialog(group, open[0])}><${Icon} name="sync"/>Choose a part…</button>`
          : html`<button class="main" disabled=${busy} onClick=${() => run(accept)}><${Icon} name="sync"/>Sync to this device</button>`
      }</span>
    ${error && html`<${ErrorNote} error=${error} onClose=${clearError}/>`}</section>`;
}

/** Names the `unshared` items of a group, whose shares are `files`, each with the action that shares it. */
export function UnsharedFiles({ group, files, unshared }) {
  const [limit, setLimit] = useState(ITEMS_SHOWN);
  if (!unshared.length) {
    return null;
  }
  return html`<section class="note waiting unshared" aria-label="Not shared">
    <strong role="status">Not shared: only this device has these files</strong>
    <ul>${unshared
      .slice(0, limit)
      .map(
        (item) => html`<${UnsharedItem} key=${item.path} group=${group} files=${files} item=${item}/>`,
      )}</ul>
    ${unshared.length > limit && html`<button class="small" onClick=${() => setLimit(limit * 4)}>Show more of ${unshared.length}</button>`}</section>`;
}

function UnsharedItem({ group, files, item }) {
  const [busy, , run] = useAction();
  const { name, path, kind, changes } = item;
  // A directory that has the name of a two-way folder can be synced with it, even if it is no working copy.
  const file = files.find(
    (share) => share.name === name && (changes.length > 0 || (share.is_two_way && kind === "folder")),
  );
  const button = (label, work) =>
    html`<button class="small" disabled=${busy} onClick=${() => run(work)}>${label}</button>`;
  const action = () => {
    if (group.role === "reader") {
      return html`<span>You may only read ${group.name}.</span>`;
    }
    if (!file) {
      return button("Add it", () => sharePath({ group, files }, { path, name, sync: kind === "folder" }));
    }
    if (file.is_two_way && canWrite(group)) {
      const sync = () => startSync(group, name, { path });
      return button("Sync my changes", () => runSingleJob("Starting to sync", item, sync));
    }
    if (file.may_replace) {
      return button("Share my changes", () => sharePath({ group, files }, { path, name }));
    }
    return html`<span>Ask ${file.owner || group.owner} to let all members edit it.</span>`;
  };
  let description = `saved in ${path.split("/").at(-2)}, outside the shared folders`;
  if (changes.length > 0 && kind === "folder") {
    const names = changes.map((changed) => changed.split("/").pop());
    description = `your changes to ${formatList(names, "and", names.length < LISTED_MAX ? undefined : Infinity)}`;
  } else if (changes.length > 0) {
    description = "your changes";
  }
  return html`<li class="row" aria-label=${name}><${Icon} name=${iconOf(item)}/>
    <span class="grow" title=${path}><${SafeName}>${name}<//>: <${SafeName}>${description}<//></span>${action()}</li>`;
}
