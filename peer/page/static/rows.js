// The line of one file: what it says, and what its menu offers. It marks what needs attention, not what is normal.
//
// `local` is what this computer knows of a share: {row, copy, start, problem, failure}. See `localOf` in app.js.

import { html } from "/preact.js";
import { act } from "/peer.js";
import { attempt } from "/jobs.js";
import { makeGuestLink } from "/links.js";
import { folderAddress, sharedOf } from "/place.js";
import { hasChanges, shareChanges } from "/sharing.js";
import { showInFolder } from "/trash.js";
import { Icon, Menu, Name, ask, canWrite, counted, day, iconOf, named, say, sized, speed, time, timeLeft } from "/parts.js";

const HERE = { isHere: true };
const attention = (text, more) => ({ tone: "waiting", text, ...more });

/** Where a share is. Returns {tone, text, why, isHere, get, isActive, part}; `get` is the word on the button that gets it. */
export function situation(file, { row, copy, start, problem, failure }) {
  const isOld = row && file && row.manifest_id !== file.manifest_id;
  if (row && !row.manifest_id && row.is_source) return attention(`Not shared yet: ${row.reason}`);
  if (row?.is_group_lost) return attention("You are not in this group any more");
  if (row?.is_removed) return { text: "Removed from the group" };
  if (!row || ["complete", "missing", "changed"].includes(row.state)) {
    if (start?.reason) return attention(`Waiting: ${start.reason}`, { isActive: true });
    if (start) return { tone: "moving", text: "Starting…", isActive: true };
    if (problem?.consent) return attention("Waits for your answer", { get: isOld ? "Update" : "Get" });
    if (problem && !problem.is_notice) return { tone: "bad", text: "Failed", get: "Get" };
    if (isOld && row.is_watched && row.has_new_version) {
      return attention("Watching has stopped: update to go on", { why: "The group has another version.", get: "Update" });
    }
  }
  if (!row) return file.seeders ? { get: "Get" } : attention("Nobody online has it", { get: "Get" });
  const part = row.size_bytes ? row.done_bytes / row.size_bytes : 1, percent = `${Math.floor(part * 100)} %`;
  const rate = row.rate_bytes_per_second;
  switch (row.state) {
    case "complete":
      if (failure) return { tone: "bad", text: `Here, but ${failure}`, isHere: true };
      if (copy?.is_part && row.reason) return { text: "Some files are here", get: "Get" };
      if (isOld) return attention("You have an older version", { get: "Update" });
      return row.reason ? attention(row.reason, HERE) : HERE;
    case "downloading":
      return { tone: "moving", part, isActive: true,
        text: [percent, rate > 0 && speed(rate), timeLeft((row.size_bytes - row.done_bytes) / rate)].filter(Boolean).join(" · ") };
    case "paused": return { part, isActive: true, text: `Paused at ${percent}` };
    case "changed": return attention("Changed here", { why: row.reason, isHere: true, get: isOld && "Update" });
    case "missing": return attention("Gone from this computer", { get: "Get" });
    case "failed": return { tone: "bad", text: `Stopped: ${row.reason}`, isActive: true };
    default: return attention(row.reason ? `Waiting at ${percent}: ${row.reason}` : `${percent} · ${row.state}`,
      { part, isActive: row.state !== "hashing" });
  }
}

const MARKS = {
  "": { get: "Get" },
  here: HERE,
  part: { get: "Get", text: "Some files are here" },
  old: attention("You have an older version", { get: "Update" }),
  changed: attention("Changed here", HERE),
};
export const situationOf = (item, local) => (item.entry ? MARKS[item.mark] : situation(item.file, local));

// Patterns are those of .gitignore, from the shared folder on.
export const escaped = (text) => text.replace(/[\\*?[\]!#\s]/g, "\\$&");
export const patternOf = (entry) => `/${escaped(entry.path)}${entry.kind === "folder" ? "/**" : ""}`;
export const get = (file, only = []) => act("page.get", { shared: sharedOf(file), only });
export const remove = (file) => act("client.rm", { shared: sharedOf(file) });

export function askToRemove(group, files) {
  const isOne = files.length === 1, unkept = files.filter((file) => !file.copies?.kept).map((file) => file.name);
  const undo = unkept.length ? html`<strong>No keeper holds ${isOne ? "it" : named(unkept)}, so there is no undo.</strong>`
    : "A keeper holds it for 30 days, in which an admin can bring it back.";
  return ask({
    title: `Remove ${isOne ? files[0].name : counted(files.length, "item")} from ${group.name}?`, yes: "Remove", danger: true,
    text: html`It leaves the list for everybody. Copies on people's computers stay. ${undo}`,
  });
}

const rename = (file) => ask({
  title: `Rename ${file.name}`, yes: "Rename", field: { label: "New name", value: file.name },
  work: (name) => name === file.name || act("client.mv", { shared: sharedOf(file), new_name: name }),
});

async function unshare(row) {
  const send = (force) => act("client.unshare", { shared: sharedOf(row), force });
  await attempt("Unsharing", row, () => send(false).catch(async (refusal) => {
    if (refusal.code !== "last-copy") throw refusal;
    const text = `${refusal.message} Nobody else can get it afterwards.`;
    if (await ask({ title: `Stop sharing ${row.name}?`, text, yes: "Stop sharing", danger: true })) await send(true);
  }));
}

async function forget({ group }) {
  const text = "Your complete files stay on this computer. Unfinished downloads are deleted.";
  if (!await ask({ title: `Remove the rows of ${group}?`, text, yes: "Remove the rows" })) return;
  await attempt("Removing", { name: group }, () => act("files.forget", { group }));
}

function menuOf({ item, local: { row }, now, group, onOpen, onGet }) {
  if (row?.is_group_lost && !item.entry) return [{ text: `Remove the rows of ${row.group}`, onClick: () => forget(row) }];
  const { file, entry } = item, share = file ?? row, isShare = !entry;
  const download = (text, verb) => ({ text, onClick: () =>
    attempt(text, share, () => act(`transfers.${verb}`, { shared: sharedOf(share) })) });
  const isManaged = isShare && group && file?.may_manage, isStopped = ["paused", "failed"].includes(row?.state);
  const isOnDisk = isShare ? now.isHere || row?.state === "complete" : item.mark;
  return [
    onOpen && item.kind !== "folder" && { text: "Open", onClick: () => onOpen(item) },
    now.get && file && { text: now.get, onClick: onGet },
    hasChanges(group, file, row) && (isShare || item.mark === "changed")
      && { text: "Share my changes", onClick: () => shareChanges(group, file, row) },
    now.isActive && row && isStopped && download(row.state === "failed" ? "Try again" : "Continue", "resume"),
    now.isActive && row && !isStopped && row.state !== "complete" && download("Pause", "pause"),
    now.isActive && download("Cancel the download", "cancel"),
    isOnDisk && { text: "Show in folder", onClick: () =>
      attempt("Showing", item, () => showInFolder(share.group, share.name, entry?.path ?? "")) },
    onOpen && isShare && { text: "Versions and copies", onClick: () => onOpen(item) },
    isShare && file && group?.public_links && canWrite(group) && now.isHere && row?.state !== "changed"
      && { text: "Make a guest link", onClick: () => makeGuestLink(file) },
    isManaged && { text: "Rename", onClick: () => rename(file) },
    isShare && row && !now.isActive && { text: "Stop sharing from here", onClick: () => unshare(row) },
    isManaged && { text: "Remove from the group", danger: true,
      onClick: async () => await askToRemove(group, [file]) && await attempt("Removing", file, remove)
        && say(`${file.name} was removed.`) },
  ];
}

export const COLUMNS = [
  { name: "name", text: "Name", sorts: true },
  { name: "modified", text: "Modified", sorts: true },
  { name: "size", text: "Size", sorts: true },
  { name: "copies", text: "Copies", sorts: true },
  { name: "here", text: "Here" },
  { name: "menu", text: "Actions", isUnseen: true },
];

/** The cells of `COLUMNS`. In Transfers, `item.file` and `group` are missing if the group no longer lists the file. */
export function Cells({ item, local, group, onOpen }) {
  const { file, entry } = item, now = situationOf(item, local);
  const onGet = () => attempt("Getting", item, () => get(file, entry ? [patternOf(entry)] : []));
  const open = file && group && onOpen, name = html`<${Icon} name=${iconOf(item)}/><${Name}>${item.name}<//>`;
  const href = open && item.kind === "folder" && folderAddress(file.group, [file.name, ...(entry?.path.split("/") ?? [])]);
  const sending = !entry && local.row?.upload_bytes_per_second > 0 && item.showsSending
    && `Sending ${speed(local.row.upload_bytes_per_second)}`;
  return html`<td class="column-name"><div class="named">
      ${href ? html`<a class="name" href=${href} title=${item.name} draggable=${false}>${name}</a>`
        : open ? html`<button class="name" title=${item.name} onClick=${() => open(item)}>${name}</button>`
        : html`<span class="name" tabindex="-1">${name}</span>`}
      ${item.where.length > 0 && html`<span class="where quiet">in <${Name}>${item.where.join(" › ")}<//></span>`}
      ${(now.text || sending) && html`<span class=${`state ${now.tone ?? ""}`} title=${now.why || now.text}>
        ${now.text || sending}</span>`}</div></td>
    <td class="column-modified" title=${item.modified && `${time(item.modified)}${entry ? "" : `, by ${file.shared_by}`}`}>
      ${item.modified && day(item.modified)}</td>
    <td class="column-size">${item.kind !== "link" && sized(item.size)}</td>
    <td class="column-copies">${file?.copies && html`<${Copies} ...${file.copies} isMarked=${!entry}/>`}</td>
    <td class="column-here">${now.get && file ? html`<button class="plain get" title=${now.get} aria-label=${`${now.get} ${item.name}`}
        onClick=${onGet}><${Icon} name="down"/></button>`
      : now.isHere ? html`<span class="is-here" role="img" title="On this computer" aria-label=${`${item.name} is on this computer`}>
        <${Icon} name="done"/></span>`
      : now.part !== undefined && html`<progress value=${now.part} aria-label=${`Getting ${item.name}`}></progress>`}</td>
    <td class="actions"><${Menu} label=${`Actions for ${item.name}`}
      items=${menuOf({ item, local, now, group, onOpen: open, onGet })}/></td>`;
}

/** The files in a folder have the copies of the whole share, and only its line is marked. */
function Copies({ all, online, kept, wanted, at_risk, isMarked }) {
  const lack = at_risk ? "Too few copies" : kept < wanted && "Too few keepers have it";
  const title = `${counted(all, "computer has", "computers have")} it, ${online} online`;
  if (!lack || !isMarked) return html`<span title=${title}>${all}</span>`;
  return html`<span class="state waiting" title=${`${lack}: ${title}`}><${Icon} name="warning"/>
    <span class="unseen">${lack}: </span>${all}</span>`;
}
