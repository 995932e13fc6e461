// Sharing: files that are picked or dropped, and the chooser for what is on this computer.

import { html, useEffect, useRef, useState } from "/preact.js";
import { PeerError, act, copyFile, hinting } from "/peer.js";
import { attempt, runJob } from "/jobs.js";
import { Dialog, Icon, Name, Trouble, ask, counted, iconOf, named, say } from "/parts.js";

/** `more` is a warning. */
const askToReplace = (group, names, more) => ask({
  title: names.length === 1 ? `Share a new version of ${names[0]}?` : `Share new versions of ${names.length} files?`,
  text: html`${group} has ${names.length === 1 ? "this name" : named(names)} already. The earlier version stays in the list of versions.
    ${more && html` <strong>${more}</strong>`}`,
  yes: names.length === 1 ? "Share the new version" : "Share the new versions", no: names.length === 1 ? "Skip it" : "Skip them",
});

/** Returns the `known` names, which the group has already, and those of them that the user may not replace. */
function clashes({ files }, names) {
  const shares = new Map(files.map((file) => [file.name, file])), known = names.filter((name) => shares.has(name.normalize()));
  return { known: new Set(known), refused: new Set(known.filter((name) => !shares.get(name.normalize()).may_replace)) };
}

function notYours({ group, files }, name) {
  const { owner } = files.find((file) => file.name === name.normalize());
  return new PeerError({
    message: `${name} is in the group already, and only ${owner || "the member who shared it first"} or an admin may replace it.`,
    hint: `Ask ${group.owner} to let all members replace files, under People. Or share yours under another name.`,
  });
}

const hints = hinting({
  conflict: "Look at the group's file of this name. To replace it, share yours again.",
  "stale-copy": "Your copy lacks some of it. Put your edits aside, get all of the current version, and then make them again.",
});

/** A browser does not tell where a picked file is, so the peer gets a copy. `into` is {group, files, rows}. */
export async function shareCopies(into, picked) {
  const group = into.group.name, { known, refused } = clashes(into, picked.map((each) => each.name));
  const newer = [...known].filter((name) => !refused.has(name));
  // Copies elsewhere stay as they are. The peer may not have noticed an edit yet.
  const own = newer.map((name) => into.rows.get(name.normalize())).filter((row) => row?.path.includes(`/Trimaran/${group}/`));
  const edited = own.filter((row) => row.state === "changed").map((row) => row.name);
  const loss = edited.length ? `Your changes to ${named(edited)} go to the trash, and stay there for 30 days.`
    : own.length > 0 && `What you have in Trimaran/${group} under ${own.length > 1 ? "these names" : "this name"} goes to the trash, `
      + "with any changes.";
  const skipped = new Set(newer.length && !await askToReplace(group, newer, loss) ? newer : []);
  const wanted = picked.filter((each) => !skipped.has(each.name));
  const isDone = await runJob("Sharing", wanted, async (file, onProgress) => {
    if (refused.has(file.name)) throw notYours(into, file.name);
    const path = await copyFile(group, file, onProgress);
    await act("page.share_copy", { group, name: file.name, path, replace: known.has(file.name) }).catch(hints);
  });
  if (isDone && wanted.length > 1) say(`${counted(wanted.length, "file")} shared.`);
}

/** Share what the `Chooser` has returned, from where it is. */
export async function sharePath(into, { path, name, watch }) {
  const group = into.group.name;
  // The copy of a share may have another name than the share.
  if (!await attempt("Reading", { name }, async () => { name = await act("page.name_for", { group, path }); })) return;
  const { known, refused } = clashes(into, [name]), replace = known.has(name) && !refused.size;
  if (replace && !await askToReplace(group, [name])) return;
  const share = (choices) => act("client.share",
    { path, group, replace, watch, creates_group: false, ...choices }).catch(async (refusal) => {
    // The same content may be offered by anybody, so only now is it known to be refused.
    if (["conflict", "denied"].includes(refusal.code) && refused.size) throw notYours(into, name);
    if (refusal.code !== "secrets") throw refusal;
    const answer = await ask({
      title: "Share what looks secret?", text: `${refusal.message} ${refusal.details.join("; ")}.`,
      yes: `Share it with all of ${group}`, danger: true, other: "Leave it out",
    });
    // The answer covers only the listed files. Any other secret leads to another question.
    const option = answer === "other" ? "exclude" : "allow_secrets";
    const patterns = refusal.details.map((detail) => detail.split(": ")[0]);
    return answer && share({ ...choices, [option]: [...choices[option] ?? [], ...patterns] });
  });
  await attempt("Reading", { name }, async () => {
    const report = await share({}).catch(hints);
    if (report) say([report.is_waiting ? `${name} is shared when a tracker answers.` : `${name} is shared.`, ...report.warnings].join(" "));
  });
}

export const hasChanges = (group, file, row) => Boolean(group && file) && group.role !== "reader" && row?.state === "changed";
export const shareChanges = (group, file, row) => sharePath({ group, files: [file] }, { path: row.path, name: file.name });

/** Takes dropped files anywhere on its children. */
export function DropZone({ group, onFiles, onFolder, children }) {
  const [isOver, setOver] = useState(false);
  const over = (event) => {
    if (!event.dataTransfer.types.includes("Files")) return;
    event.preventDefault(); // else the browser would leave the page to show the file
    if (onFiles) setOver(true);
    else event.dataTransfer.dropEffect = "none";
  };
  const drop = (event) => {
    event.preventDefault();
    setOver(false);
    if (!onFiles) return;
    const items = [...event.dataTransfer.items].filter((item) => item.kind === "file");
    const files = items.filter((item) => !item.webkitGetAsEntry()?.isDirectory).map((item) => item.getAsFile());
    if (files.length) onFiles(files);
    if (files.length < items.length) onFolder();
  };
  return html`<section class=${`browser${isOver ? " over" : ""}`} aria-label="Files" onDragOver=${over} onDrop=${drop}
    onDragLeave=${(event) => event.currentTarget.contains(event.relatedTarget) || setOver(false)}>
    ${children}${isOver && html`<p class="drop-hint">Drop to share with ${group}</p>`}</section>`;
}

/** Chooses a folder of this computer; with `isForSharing`, also a file. Calls `onChosen({path, name, watch})`. */
export function Chooser({ title, text, verb, isForSharing, onChosen, onClose }) {
  const [asked, setAsked] = useState({ path: "", search: "" }), [listing, setListing] = useState(null), [error, setError] = useState(null);
  const [file, setFile] = useState(null), [watch, setWatch] = useState(false), list = useRef();
  useEffect(() => {
    let isWanted = true;
    act("page.list_local", { ...asked, with_files: Boolean(isForSharing) }).then(
      (answer) => isWanted && (setListing(answer), setError(null)), (refusal) => isWanted && setError(refusal));
    return () => { isWanted = false; };
  }, [asked]);
  const enter = (path) => {
    setFile(null);
    setAsked({ path, search: "" });
    list.current.focus(); // the button that had the focus goes away
  };
  const chosen = file ?? listing?.above.at(-1), isTooWide = !file && (!listing || listing.has_home);
  const choose = () => {
    onClose();
    onChosen({ ...chosen, watch: (!file && watch) || null });
  };
  const place = (each) => html`<button class="plain" key=${each.path} onClick=${() => enter(each.path)}><${Name}>${each.name}<//></button>`;
  return html`<${Dialog} title=${title} onClose=${onClose}>
    ${text && html`<p class="quiet">${text}</p>`}
    <nav class="steps" aria-label="Path on this computer">
      ${listing?.above.flatMap((each, index) => [index > 0 && html`<${Icon} name="right"/>`, place(each)])}</nav>
    <ul class="chooser" ref=${list} tabindex="0"
      aria-label="What the folder has">${listing?.entries.map((each) => html`<li key=${each.path}>
      <button class="name" aria-pressed=${each.kind === "file" ? each.path === file?.path : null}
        onClick=${() => (each.kind === "folder" ? enter(each.path) : setFile(each.path === file?.path ? null : each))}>
        <${Icon} name=${iconOf(each)}/><${Name}>${each.name}<//></button></li>`)}
      ${listing?.entries.length === 0 && html`<li class="empty">Nothing to choose in here.</li>`}</ul>
    ${(listing?.is_cut || asked.search) && html`<label>Not all names are shown. Search this folder:
      <input type="search" value=${asked.search}
        onInput=${(event) => setAsked({ path: listing.above.at(-1).path, search: event.target.value })}/></label>`}
    ${error && html`<${Trouble} error=${error}/>`}
    ${isForSharing && html`<label class="row"><input type="checkbox" checked=${watch && !file} disabled=${Boolean(file)}
      onChange=${() => setWatch(!watch)}/>Watch the folder, and share its changes by themselves</label>`}
    <div class="buttons"><button onClick=${onClose}>Cancel</button>
      <button class="main" disabled=${isTooWide} onClick=${choose}>
        <span class="shortened">${isTooWide ? "Open a folder first" : `${verb} ${chosen.name}`}</span></button></div><//>`;
}
