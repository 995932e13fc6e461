// One row of the file table: its status text, its cells and its context menu. The file browser and the
// Transfers view both use it. A row shows a status only when something is in progress or needs attention.
//
// `local` is this device's state for a share, as `localOf` returns it: {row, copy, start, problem, failure,
// conflicts, edits, missing, unshared, hasOwnFolder, followedTag}.
//
// `file` is a share, and an `entry` is a path inside one. `row` is the share's transfer, whose `manifest_id`
// identifies the local version. `copy.is_part` marks a partial download, `start` a download that is starting,
// `problem` an error or a prompt (with `consent`), and `failure` the failed command of a synced folder.

import { html } from "/preact.js";
import { callAction } from "/api.js";
import { Icon, Menu, SafeName, iconOf, showPrompt, showToast, withoutCommands } from "/components.js";
import { deleteEntries, mayEdit, moveEntries, renameEntry } from "/edit.js";
import { formatList, formatRate, formatSize, formatTime, formatTimeLeft, pluralize } from "/format.js";
import { runSingleJob } from "/jobs.js";
import { createPublicLink } from "/links.js";
import { purgePath } from "/purge.js";
import { canWrite, formatUser } from "/roles.js";
import { folderRoute, routeTo, shareRef } from "/routes.js";
import { showStartDialog } from "/selective_sync.js";
import { hasChanges, shareChanges } from "/sharing.js";
import { showInFolder } from "/trash.js";

const HERE = { isHere: true };
const attention = (text, fields) => ({ tone: "waiting", text: withoutCommands(text), ...fields });

/**
 * Derive the display status of a share. All fields of the result are optional:
 *
 *   text, why   The status text and its tooltip.
 *   tone        The CSS class of the text: "moving", "waiting" or "bad".
 *   isHere      The share is on this device.
 *   isIncomplete  Some of its files could not be synced.
 *   isActive    A download exists that can be cancelled.
 *   part        The downloaded fraction, from 0 to 1.
 *   get         The label of the download button, if there is one.
 */
export function shareStatus(file, { row, copy, start, problem, failure, followedTag, missing = [] }) {
  const isOld = row && file && row.manifest_id !== file.manifest_id;
  if (row && !row.manifest_id && row.is_source) {
    return attention(`Not shared yet: ${row.reason}`);
  }
  if (row?.is_group_lost) {
    return attention("You are no longer in this group");
  }
  if (row?.is_removed) {
    return { text: "Removed from the group" };
  }
  if (!row || ["complete", "missing", "changed"].includes(row.state)) {
    if (start?.reason) {
      return attention(`Waiting: ${start.reason}`, { isActive: true });
    }
    if (start) {
      return { tone: "moving", text: "Starting…", isActive: true };
    }
    if (problem?.consent) {
      return attention("Needs your confirmation", { get: isOld ? "Update" : "Download" });
    }
    if (problem && !problem.is_notice) {
      return { tone: "bad", text: "Failed", get: "Download" };
    }
    if (row?.reason_code === "stale-copy") {
      return attention("Your changes are not shared until you update", {
        why: "The group has another version.",
        get: "Update",
      });
    }
    if (followedTag && row.sync_state === "up-to-date") {
      return { text: `Follows the tag ${followedTag}`, isHere: true };
    }
    // A synced folder downloads and publishes by itself, so there is nothing to click.
    if (row?.sync_state === "syncing" || (isOld && row.sync_state === "up-to-date")) {
      return { tone: "moving", text: "Syncing…", isHere: true };
    }
    // The panel of synced folders has the reason.
    if (row?.is_auto_published && row.state !== "missing") {
      if (row.state === "complete" && row.reason && row.sync_state !== "up-to-date") {
        return attention("Some files are not synced", { why: row.reason, isHere: true, isIncomplete: true });
      }
      return isOld ? attention("You have an older version", HERE) : HERE;
    }
  }
  if (!row) {
    return file.seeders ? { get: "Download" } : attention("No online device has it", { get: "Download" });
  }
  const part = row.size_bytes ? row.done_bytes / row.size_bytes : 1;
  const percent = `${Math.floor(part * 100)} %`;
  const rate = row.rate_bytes_per_second;
  switch (row.state) {
    case "complete":
      if (failure) {
        return { tone: "bad", text: `Downloaded, but ${failure}`, isHere: true };
      }
      if (copy?.is_part && row.reason) {
        return { text: "Partly downloaded", get: "Download" };
      }
      if (isOld) {
        return attention("You have an older version", { get: "Update" });
      }
      return row.reason ? attention(row.reason, HERE) : HERE;
    case "downloading":
      return {
        tone: "moving",
        part,
        isActive: true,
        text: [
          percent,
          formatTimeLeft((row.size_bytes - row.done_bytes) / rate),
          rate > 0 && formatRate(rate),
          file?.kind === "folder" && formatList(missing.map(baseName)),
        ]
          .filter(Boolean)
          .join(" · "),
      };
    case "paused":
      return { part, isActive: true, text: `Paused at ${percent}` };
    case "changed":
      return attention("Changes not shared", { why: row.reason, isHere: true, get: isOld && "Update" });
    case "missing":
      return attention("Missing from this device", { get: "Download" });
    case "failed":
      return { tone: "bad", text: `Stopped: ${withoutCommands(row.reason)}`, isActive: true };
    default:
      return attention(row.reason ? `Waiting at ${percent}: ${row.reason}` : `${percent} · ${row.state}`, {
        part,
        isActive: row.state !== "hashing",
      });
  }
}

/** The display status of an entry inside a shared folder, by the `mark` that the daemon reports. */
const MARKS = {
  "": { get: "Download" },
  here: HERE,
  part: { get: "Download", text: "Partly downloaded" },
  old: attention("You have an older version", { get: "Update" }),
  changed: attention("Changes not shared", HERE),
};

/** Whether a path from the daemon, which starts with the share's name on disk, is an item or is inside it. */
const isAtOrBelow = (path, { entry }) =>
  !entry || `${path.slice(path.indexOf("/") + 1)}/`.startsWith(`${entry.path}/`);
const baseName = (path) => path.split("/").pop();

/**
 * The display status of a row. Conflicts and unpublished edits take precedence over a row that is otherwise at
 * rest.
 */
export function itemStatus(item, local) {
  const status = item.entry ? MARKS[item.mark] : shareStatus(item.file, local);
  if (!status.isHere && item.mark !== "part") {
    return status;
  }
  const conflicts = local.conflicts.filter((path) => isAtOrBelow(path, item));
  if (conflicts.length) {
    const isCopy = conflicts.map(baseName).includes(item.name);
    return attention(isCopy ? "Conflict copy" : pluralize(conflicts.length, "conflict"), {
      ...HERE,
      hasConflict: true,
    });
  }
  const unshared = local.unshared.filter((path) => isAtOrBelow(path, item));
  if (unshared.length) {
    return attention("Changes not shared", {
      ...HERE,
      get: status.get,
      why: formatList(unshared.map(baseName)),
    });
  }
  const edits = local.edits.filter((path) => isAtOrBelow(path, item));
  if (edits.length) {
    const names = item.kind === "folder" ? `: ${formatList(edits.map(baseName))}` : "";
    return attention(`Not shared yet${names}`, { ...HERE, why: status.why || status.text });
  }
  if (!item.entry && !status.text && item.file?.is_two_way && !local.row.sync_state) {
    return { ...status, text: "Downloaded, not synced" };
  }
  return status;
}

/** Whether Sync is the main action of a share: it is a two-way folder that this device does not sync as far as it may. */
export function awaitsSync(group, file, { row, hasOwnFolder }) {
  if (!group || group.is_key || !file?.is_two_way || hasOwnFolder) {
    return false;
  }
  return canWrite(group) || !row?.sync_state;
}

/** Escape a name for a download pattern. Patterns use .gitignore syntax, relative to the shared folder. */
export const escapePattern = (text) => text.replace(/[\\*?[\]!#\s]/g, "\\$&");

export const patternOf = (entry) => `/${escapePattern(entry.path)}${entry.kind === "folder" ? "/**" : ""}`;

/** Queue a download of the files that match `only`, or of the whole share if it is empty. */
export const startDownload = (file, only = []) => callAction("ui.get", { shared: shareRef(file), only });

export const removeShare = (file) => callAction("client.rm", { shared: shareRef(file) });

export function confirmRemoval(group, files) {
  const isOne = files.length === 1;
  const unreplicated = files.filter((file) => !file.copies?.replicas).map((file) => file.name);
  const undo = unreplicated.length
    ? html`<strong>You may not be able to get ${isOne ? "it" : formatList(unreplicated)} back.</strong>
      ${" "}An admin can restore it for 30 days, but only while a member's device has it.`
    : "An admin can restore it for 30 days.";
  return showPrompt({
    title: `Remove ${isOne ? files[0].name : pluralize(files.length, "item")} from ${group.name}?`,
    yes: "Remove",
    danger: true,
    text: html`It is removed for everyone. Downloaded files remain on members' devices. ${undo}`,
  });
}

const toggleEditors = (file) =>
  callAction("sync.editors", { shared: shareRef(file), editors: file.editors === "all" ? "owner" : "all" });

const rename = (file) =>
  showPrompt({
    title: `Rename ${file.name}`,
    yes: "Rename",
    field: { label: "New name", value: file.name },
    work: (name) => name === file.name || callAction("client.mv", { shared: shareRef(file), new_name: name }),
  });

/** Stop seeding a share from this device. Ask for confirmation if this is the last copy. */
async function unshare(row) {
  const send = (force) => callAction("client.unshare", { shared: shareRef(row), force });
  await runSingleJob("Stopping", row, () =>
    send(false).catch(async (failure) => {
      if (failure.code !== "last-copy") {
        throw failure;
      }
      const text = `${failure.message} If you stop sending it, nobody may be able to download it.`;
      if (await showPrompt({ title: `Stop sending ${row.name}?`, text, yes: "Stop sending", danger: true })) {
        await send(true);
      }
    }),
  );
}

/** Confirm and remove the transfers of a group that the user no longer belongs to. */
async function clearTransfers({ group }) {
  const text =
    "Completed files remain on this device. Earlier versions and unfinished downloads are deleted.";
  if (!(await showPrompt({ title: `Clear the transfers of ${group}?`, text, yes: "Clear transfers" }))) {
    return;
  }
  await runSingleJob("Removing", { name: group }, () => callAction("files.forget", { group }));
}

/** Return the entries of a row's menu. `Menu` skips the falsy ones. */
function menuOf({ item, local: { row }, status, group, onOpen, onGet, onSync }) {
  if (row?.is_group_lost && !item.entry) {
    return [{ text: `Clear the transfers of ${row.group}`, onClick: () => clearTransfers(row) }];
  }
  const { file, entry } = item;
  const share = file ?? row;
  const isShare = !entry;
  const transferItem = (text, action) => ({
    text,
    onClick: () =>
      runSingleJob(text, share, () => callAction(`transfers.${action}`, { shared: shareRef(share) })),
  });
  const isManaged = isShare && group && file?.may_manage;
  const isStopped = ["paused", "failed"].includes(row?.state);
  const isOnDisk = isShare ? status.isHere || row?.state === "complete" : item.mark;
  // `public_links` is undefined while no tracker is reachable.
  const mayLink =
    (isShare || entry.kind === "file") && file && group?.public_links !== undefined && canWrite(group);
  const confirmAndRemove = async () => {
    if (!(await confirmRemoval(group, [file]))) {
      return;
    }
    if (await runSingleJob("Removing", file, removeShare)) {
      showToast(`${file.name} was removed.`);
    }
  };
  const isEditable = mayEdit(item, row);
  return [
    status.hasConflict && { text: "Resolve the conflict…", onClick: () => location.assign(routeTo("sync")) },
    onOpen && item.kind !== "folder" && { text: "Open", onClick: () => onOpen(item) },
    onSync && { text: "Sync…", onClick: onSync },
    status.get && file && { text: status.get, onClick: onGet },
    hasChanges(group, file, row) &&
      (isShare || item.mark === "changed") && {
        text: "Share my changes",
        onClick: () => shareChanges(group, file, row),
      },
    status.isActive &&
      row &&
      isStopped &&
      transferItem(row.state === "failed" ? "Try again" : "Resume", "resume"),
    status.isActive && row && !isStopped && row.state !== "complete" && transferItem("Pause", "pause"),
    status.isActive && transferItem("Cancel download", "cancel"),
    isOnDisk && {
      text: "Show in folder",
      onClick: () =>
        runSingleJob("Showing", item, () => showInFolder(share.group, share.name, entry?.path ?? "")),
    },
    onOpen && isShare && { text: "Details and versions", onClick: () => onOpen(item) },
    mayLink &&
      status.isHere &&
      (isShare ? row?.state : item.mark) !== "changed" && {
        text: "Create a public link",
        onClick: () => createPublicLink(group, file, entry),
      },
    isEditable && { text: "Rename", onClick: () => renameEntry(entry) },
    isEditable && { text: "Move…", onClick: () => moveEntries([entry]) },
    isEditable && { text: "Delete", danger: true, onClick: () => deleteEntries([entry]) },
    !isShare &&
      file?.may_manage && { text: "Delete from all versions", danger: true, onClick: () => purgePath(entry) },
    isManaged && { text: "Rename", onClick: () => rename(file) },
    isManaged && {
      text: file.editors === "all" ? "Stop letting all members edit" : "Let all members edit",
      onClick: () => runSingleJob("Changing", file, toggleEditors),
    },
    isShare &&
      row &&
      !status.isActive && { text: "Stop sending from this device", onClick: () => unshare(row) },
    isManaged && { text: "Remove from the group", danger: true, onClick: confirmAndRemove },
  ];
}

export const COLUMNS = [
  { name: "name", text: "Name", sorts: true },
  { name: "modified", text: "Modified", sorts: true },
  { name: "size", text: "Size", sorts: true },
  { name: "copies", text: "Devices", sorts: true },
  { name: "here", text: "Local" },
  { name: "menu", text: "Actions", isUnseen: true },
];

/**
 * The cells for `COLUMNS`. In Transfers, `item.file` and `group` are missing if the share is no longer
 * listed.
 */
export function Cells({ item, local, group, onOpen, hasCopies = true }) {
  const { file, entry } = item;
  const status = itemStatus(item, local);
  const onGet = () =>
    runSingleJob("Downloading", item, () => startDownload(file, entry ? [patternOf(entry)] : []));
  const onSync = !entry && awaitsSync(group, file, local) && (() => showStartDialog(group, file));
  const open = file && group && onOpen;
  const name = html`<${Icon} name=${iconOf(item)}/><${SafeName}>${item.name}<//>`;
  const href =
    open && item.kind === "folder" && folderRoute(file.group, [file.name, ...(entry?.path.split("/") ?? [])]);
  const uploading =
    !entry &&
    local.row?.upload_bytes_per_second > 0 &&
    item.showsSending &&
    `Uploading ${formatRate(local.row.upload_bytes_per_second)}`;
  const nameElement = () => {
    if (href) {
      return html`<a class="name" href=${href} title=${item.name} draggable=${false}>${name}</a>`;
    }
    if (open) {
      return html`<button class="name" title=${item.name} onClick=${() => open(item)}>${name}</button>`;
    }
    return html`<span class="name" tabindex="-1">${name}</span>`;
  };
  const localIndicator = () => {
    if (onSync && !status.isActive) {
      return html`<button class="small sync" aria-label=${`Sync ${item.name}`} onClick=${onSync}>
        <${Icon} name="sync"/><span class="wide-only">Sync</span></button>`;
    }
    if (status.get && file) {
      return html`<button class="plain get" title=${status.get} aria-label=${`${status.get} ${item.name}`}
        onClick=${onGet}><${Icon} name="down"/></button>`;
    }
    if (status.isIncomplete) {
      return null;
    }
    // The tick promises that an edit reaches the group, so a download has another icon.
    if (status.isHere && local.row?.is_auto_published) {
      return html`<span class="is-here state good" role="img" title="Synced"
        aria-label=${`${item.name} is synced`}><${Icon} name="done"/></span>`;
    }
    if (status.isHere) {
      return html`<span class="is-here" role="img" title="On this device. Your changes are not synced."
        aria-label=${`${item.name} is on this device`}><${Icon} name="device"/></span>`;
    }
    if (status.part === undefined) {
      return null;
    }
    return html`<progress value=${status.part} aria-label=${`Downloading ${item.name}`}></progress>`;
  };
  return html`<td class="column-name"><div class="named">
      ${nameElement()}
      ${item.where.length > 0 && html`<span class="where quiet">in <${SafeName}>${item.where.join(" › ")}<//></span>`}
      ${
        (status.text || uploading) &&
        html`<span class=${`state ${status.tone ?? ""}`} title=${status.why || status.text}>
        ${status.text || uploading}</span>`
      }</div></td>
    <td class="column-modified" title=${item.modified && !entry ? `Changed by ${formatUser(file.shared_by)}` : null}>
      ${item.modified && formatTime(item.modified)}</td>
    <td class="column-size">${item.kind !== "link" && formatSize(item.size)}</td>
    ${hasCopies && html`<td class="column-copies">${!entry && file?.copies && html`<${Copies} ...${file.copies}/>`}</td>`}
    <td class="column-here">${localIndicator()}</td>
    <td class="actions"><${Menu} label=${`Actions for ${item.name}`}
      items=${menuOf({ item, local, status, group, onOpen: open, onGet, onSync })}/></td>`;
}

/** The number of devices that have all of a share. The trackers do not count the copies of single files in it. */
function Copies({ all, online, uncounted, is_copying }) {
  const total = all + uncounted;
  if (is_copying) {
    return html`<span class="state moving" role="img" aria-label="Being copied" title="Being copied"><${Icon} name="sync"/></span>`;
  }
  if (!total) {
    return html`<span title="No single device has all of the current version">–</span>`;
  }
  return html`<span title=${`${pluralize(total, "device has", "devices have")} all of it, ${online + uncounted} online`}>${total}</span>`;
}
