// Sharing from the web UI, in two ways. Files from the browser's file input or from drag and drop are
// uploaded to the daemon, because the browser hides their paths. Files and folders from the `FilePicker`,
// which lists the disk through the daemon, are shared in place.

import { html, useEffect, useRef, useState } from "/preact.js";
import { ApiError, callAction, uploadFile, withHints } from "/api.js";
import { Dialog, ErrorNote, Icon, SafeName, iconOf, showPrompt, showToast, useAction } from "/components.js";
import { formatList, pathOfPattern, pluralize } from "/format.js";
import { runJob, runSingleJob } from "/jobs.js";
import { PathList, confirmPublishing } from "/publishing.js";

/** This must agree with `is_rule_file` in the daemon. */
const RULE_FILES = ["pyvenv.cfg", "CACHEDIR.TAG", ".gitignore", ".trimaranignore"];

/** Rule files come first, from the top down, because a file that precedes its rule would be published. */
function uploadRank(name) {
  const parts = name.split("/");
  const index = RULE_FILES.indexOf(parts.at(-1));
  return index < 0 ? Number.MAX_SAFE_INTEGER : parts.length * RULE_FILES.length + index;
}

/** Return the prompt that asks whether to publish new versions of existing shares. `warning` is optional. */
const replacePrompt = (group, names, warning) => ({
  title: `Replace ${names.length === 1 ? names[0] : pluralize(names.length, "file")} for everyone?`,
  text: html`${group} already has ${names.length === 1 ? "this name" : formatList(names)}.
    ${" "}The earlier version remains in the history.
    ${warning && html` <strong>${warning}</strong>`}`,
  yes: "Replace",
  no: "Skip",
});

/**
 * Return the Set of `existing` names that the group already has, and those that are `forbidden` to replace.
 */
function findNameClashes({ files }, names) {
  const shares = new Map(files.map((file) => [file.name, file]));
  const existing = names.filter((name) => shares.has(name.normalize()));
  return {
    existing: new Set(existing),
    forbidden: new Set(existing.filter((name) => !shares.get(name.normalize()).may_replace)),
  };
}

function cannotReplaceError({ group, files }, name) {
  const { owner } = files.find((file) => file.name === name.normalize());
  return new ApiError({
    message: `${name} is in the group already, and only ${owner || "the member who added it first"} or an admin may replace it.`,
    hint: `Ask ${owner || group.owner} to let all members edit it. Or add yours under another name.`,
  });
}

const addShareHints = withHints({
  conflict: "Review the group's file with this name. To replace it, add yours again.",
  "stale-copy":
    "Your copy is out of date. Set your edits aside, download the complete current version, and reapply them.",
});

/**
 * Upload and share browser `File` objects. `target` is {group, files, rows, defaultFolder}, as the `Group`
 * view has them.
 */
export async function uploadAndShare(target, picked) {
  const group = target.group.name;
  const { existing, forbidden } = findNameClashes(
    target,
    picked.map((file) => file.name),
  );
  const replaceable = [...existing].filter((name) => !forbidden.has(name));
  // An upload replaces only a working copy in the default folder. Warn even if that copy looks unmodified,
  // because the daemon may not have noticed an edit yet.
  const workingCopies = replaceable
    .map((name) => target.rows.get(name.normalize()))
    .filter((row) => row?.path.includes(`/${target.defaultFolder}/`));
  const edited = workingCopies.filter((row) => row.state === "changed").map((row) => row.name);
  let warning = "";
  if (edited.length) {
    warning = `Your changes to ${formatList(edited)} go to the trash, where they are kept for 30 days.`;
  } else if (workingCopies.length) {
    const subject = workingCopies.length > 1 ? "these names" : "this name";
    warning = `Your copy in ${target.defaultFolder} under ${subject} goes to the trash, including any changes.`;
  }
  const skipped = new Set(
    replaceable.length && !(await showPrompt(replacePrompt(group, replaceable, warning))) ? replaceable : [],
  );
  const wanted = picked.filter((file) => !skipped.has(file.name));
  const isDone = await runJob("Adding", wanted, async (file, onProgress) => {
    if (forbidden.has(file.name)) {
      throw cannotReplaceError(target, file.name);
    }
    const path = await uploadFile(group, [], file, onProgress);
    await callAction("ui.share_spooled", {
      group,
      name: file.name,
      path,
      replace: existing.has(file.name),
    }).catch(addShareHints);
  });
  if (isDone && wanted.length > 1) {
    showToast(`${pluralize(wanted.length, "file")} added.`);
  }
}

/**
 * Upload into a shared folder. `folder` is the share's name followed by the folder names inside it. The items go to
 * the share's synced folder, which publishes them.
 *
 * Each item is {name, file}: a path below `folder`, and a browser `File`, which an empty directory lacks.
 */
export async function uploadInto(group, folder, items) {
  const unprotected = []; // The directories whose rule file was not uploaded.
  const ordered = items.toSorted((a, b) => uploadRank(a.name) - uploadRank(b.name));
  const isDone = await runJob("Uploading", ordered, async ({ name, file }, onProgress) => {
    if (unprotected.some((directory) => name.startsWith(directory))) {
      throw new ApiError({ message: "It was skipped, because the ignore rules of its folder are missing." });
    }
    const path = [...folder, ...name.split("/")];
    try {
      if (file) {
        await uploadFile(group, path.slice(0, -1), file, onProgress);
      } else {
        await createFolder(group, path, { mayExist: true });
      }
    } catch (error) {
      if (RULE_FILES.includes(path.at(-1))) {
        unprotected.push(name.replace(/[^/]*$/, ""));
      }
      throw error;
    }
  });
  if (isDone) {
    const files = items.filter(({ file }) => file);
    showToast(
      `${pluralize(files.length, "file")} uploaded to ${folder.at(-1)}. Any replaced files are in the trash.`,
    );
  }
}

/** Upload dropped `FileSystemEntry` objects, with everything below them, like `uploadInto`. */
export async function uploadEntriesInto(group, folder, entries) {
  const items = [];
  if (await runJob("Reading", entries, (entry) => collectItems(entry, entry.name, items))) {
    await uploadInto(group, folder, items);
  }
}

async function collectItems(entry, name, items) {
  if (!entry.isDirectory) {
    items.push({ name, file: await new Promise((resolve, reject) => entry.file(resolve, reject)) });
    return;
  }
  const reader = entry.createReader();
  const readPage = () => new Promise((resolve, reject) => reader.readEntries(resolve, reject));
  let page = await readPage();
  if (!page.length) {
    items.push({ name });
  }
  for (; page.length; page = await readPage()) {
    for (const child of page) {
      await collectItems(child, `${name}/${child.name}`, items);
    }
  }
}

/** Create a directory inside a share, or a new shared folder if the path has only one name. */
async function createFolder(group, [name, ...inside], { mayExist = false } = {}) {
  if (inside.length) {
    await callAction("ui.create_subfolder", { group, name, path: inside.join("/"), exist_ok: mayExist });
    return;
  }
  const path = await callAction("ui.create_folder", { group, name });
  await callAction("sync.add", { shared: `${group}/${name}`, path, mode: "two-way" });
  showToast(`${name} was added to ${group}. Put your files into ${path}.`);
}

/** Asks for the name of a new folder. `parent` is as in `uploadInto`, and is empty at the top of the group. */
export function NewFolderDialog({ group, parent, onClose }) {
  const [name, setName] = useState("");
  const [busy, error, run] = useAction();
  const submit = (event) => {
    event.preventDefault();
    run(() => createFolder(group, [...parent, name.trim().normalize()]).then(onClose));
  };
  return html`<${Dialog} title=${`New folder in ${parent.at(-1) ?? group}`} onClose=${onClose}>
    <form onSubmit=${submit}>
      <label>Name of the new folder<input autofocus value=${name} onInput=${(event) => setName(event.target.value)}/></label>
      ${error && html`<${ErrorNote} error=${error}/>`}
      <div class="buttons"><button type="button" onClick=${onClose}>Cancel</button>
        <button class="main" disabled=${busy || !name.trim()}>Create</button></div></form><//>`;
}

/** Ask whether to publish paths that may be private. `reasons` is a Map by path. Resolves to true, "other" or false. */
const askAboutPrivate = (reasons, prompt) =>
  showPrompt({
    ...prompt,
    note: html`<${PathList} label="Files that may be private" paths=${[...reasons.keys()]} notes=${reasons}/>`,
    danger: true,
  });

/** Return the option `git` that the user chooses for the paths that Git ignores, or false. */
async function askAboutGitIgnored(name, reasons) {
  const answer = await askAboutPrivate(new Map(Object.entries(reasons)), {
    title: "Add what Git ignores?",
    text: `Your answer also applies to what Git ignores in ${name} later.`,
    yes: "Share them",
    other: "Leave them out",
  });
  return answer && [answer === "other" ? "skip-ignored" : "share-ignored"];
}

/** Ask about the paths of an error "secrets", and return the `options` with the answer, or false. */
async function askAboutSecrets(group, failure, options, seen) {
  const listed = failure.details.map((detail) => detail.match(/^(.*?): (.*)$/s).slice(1));
  const reasons = new Map(listed.map(([pattern, reason]) => [pathOfPattern(pattern), reason]));
  const answer = await askAboutPrivate(reasons, {
    title: "Add files that look like secrets?",
    text: failure.message,
    yes: `Let everyone in ${group} see them`,
    other: "Exclude",
  });
  if (answer === true) {
    for (const path of reasons.keys()) {
      seen.add(path);
    }
  }
  // The answer covers only the listed files. Any other secret leads to another question.
  const option = answer === "other" ? "exclude" : "allow_secrets";
  const patterns = listed.map(([pattern]) => pattern);
  return answer && { ...options, [option]: [...(options[option] ?? []), ...patterns] };
}

/**
 * Share a local path in place, and with `sync` keep it in two-way sync. Ask before publishing the files of a folder,
 * replacing a share, or publishing files that may be private.
 */
export async function sharePath(target, { path, name, sync }) {
  const group = target.group.name;
  // A working copy can have a different name than its share, for example after a rename.
  const isResolved = await runSingleJob("Reading", { name }, async () => {
    name = await callAction("ui.name_for", { group, path });
  });
  if (!isResolved) {
    return;
  }
  const { existing, forbidden } = findNameClashes(target, [name]);
  const replace = existing.has(name) && !forbidden.size;
  const shared = `${group}/${name}`;
  const seen = new Set();
  let asksToReplace = replace;
  let answers = {}; // The patterns and the choice about Git. The synced folder gets them too.
  // Each answer can change which files are published, so every attempt lists them anew.
  const confirmFiles = async () => {
    const request = { shared, path, mode: sync ? "two-way" : null, is_share: true, ...answers };
    const preview = await callAction("sync.preview", request);
    if (Object.keys(preview.git_ignored).length && !answers.git) {
      answers.git = await askAboutGitIgnored(name, preview.git_ignored);
      return answers.git && confirmFiles();
    }
    const prompt = asksToReplace ? replacePrompt(group, [name]) : { yes: "Share files" };
    if (asksToReplace && !preview.files.length) {
      asksToReplace = false;
      return (await showPrompt(prompt)) && confirmFiles();
    }
    asksToReplace = false;
    return confirmPublishing(request, prompt, { seen, preview });
  };
  const share = async (options) => {
    if (!(await confirmFiles())) {
      return false;
    }
    return callAction("client.share", { path, group, replace, ...answers, ...options }).catch(
      async (failure) => {
        // Any member may seed identical content, so only the daemon knows whether this is a replacement.
        if (["conflict", "denied"].includes(failure.code) && forbidden.size) {
          throw cannotReplaceError(target, name);
        }
        if (failure.code === "mass-deletion") {
          const prompt = {
            title: `Replace ${name} anyway?`,
            text: failure.message,
            yes: "Replace",
            danger: true,
          };
          return (await showPrompt(prompt)) && share({ allow_mass_deletion: true });
        }
        if (failure.code !== "secrets") {
          throw failure;
        }
        answers = await askAboutSecrets(group, failure, answers, seen);
        return answers && share(options);
      },
    );
  };
  await runSingleJob("Reading", { name }, async () => {
    const report = await share({}).catch(addShareHints);
    if (!report) {
      return;
    }
    // Files may have appeared while the others were hashed.
    const request = { shared, path, mode: "two-way", ...answers };
    if (sync && (await confirmPublishing(request, { yes: "Share files" }, { seen }))) {
      await callAction("sync.add", request);
      if (!existing.size) {
        await callAction("sync.editors", { shared, editors: "all" });
      }
    }
    const status = report.is_waiting ? "will be added when a tracker is reachable" : `was added to ${group}`;
    showToast([`${name} ${status}.`, ...report.warnings].join(" "));
  });
}

/** Whether the user has local modifications that they could publish as a new version. A two-way folder is synced instead. */
export function hasChanges(group, file, row) {
  const mayPublish = Boolean(group && file) && group.role !== "reader" && !file.is_two_way;
  return mayPublish && row?.state === "changed" && !row.is_auto_published;
}
export const shareChanges = (group, file, row) =>
  sharePath({ group, files: [file] }, { path: row.path, name: file.name });

/** Accepts files that are dropped on its children. `onFolders` gets the `FileSystemEntry` of each folder. */
export function DropZone({ group, onFiles, onFolders, children }) {
  const [isOver, setOver] = useState(false);
  const handleDragOver = (event) => {
    if (!event.dataTransfer.types.includes("Files")) {
      return;
    }
    event.preventDefault(); // Otherwise the browser would navigate to the dropped file.
    if (onFiles) {
      setOver(true);
    } else {
      event.dataTransfer.dropEffect = "none";
    }
  };
  const handleDrop = (event) => {
    event.preventDefault();
    setOver(false);
    if (!onFiles) {
      return;
    }
    const items = [...event.dataTransfer.items].filter((item) => item.kind === "file");
    const files = items
      .filter((item) => !item.webkitGetAsEntry()?.isDirectory)
      .map((item) => item.getAsFile());
    if (files.length) {
      onFiles(files);
    }
    if (files.length < items.length) {
      onFolders(items.map((item) => item.webkitGetAsEntry()).filter((entry) => entry?.isDirectory));
    }
  };
  return html`<section class=${`browser${isOver ? " over" : ""}`} aria-label="Files" onDragOver=${handleDragOver} onDrop=${handleDrop}
    onDragLeave=${(event) => event.currentTarget.contains(event.relatedTarget) || setOver(false)}>
    ${children}${isOver && html`<p class="drop-hint">Drop to add to ${group}</p>`}</section>`;
}

/**
 * A dialog that selects a local folder, or with `isForSharing` also a file. `confirmLabel` precedes the
 * selected name on the confirm button, which calls `onChosen({path, name, sync})`.
 */
export function FilePicker({ title, text, confirmLabel, isForSharing, onChosen, onClose }) {
  const [query, setQuery] = useState({ path: "", search: "" });
  const [listing, setListing] = useState(null);
  const [error, setError] = useState(null);
  const [file, setFile] = useState(null);
  const [sync, setSync] = useState(true);
  const list = useRef();
  useEffect(() => {
    let isWanted = true;
    callAction("ui.list_local", { ...query, with_files: Boolean(isForSharing) }).then(
      (result) => {
        if (!isWanted) {
          return;
        }
        setListing(result);
        setError(null);
      },
      (failure) => isWanted && setError(failure),
    );
    return () => {
      isWanted = false;
    };
  }, [query]);
  const openFolder = (path) => {
    setFile(null);
    setQuery({ path, search: "" });
    list.current.focus(); // The focused button is about to be removed.
  };
  const chosen = file ?? listing?.above.at(-1);
  const isDisallowed = !file && (!listing || listing.has_home);
  const choose = () => {
    onClose();
    onChosen({ ...chosen, sync: !file && sync });
  };
  const breadcrumbButton = (entry) =>
    html`<button class="plain" key=${entry.path} onClick=${() => openFolder(entry.path)}><${SafeName}>${entry.name}<//></button>`;
  return html`<${Dialog} title=${title} onClose=${onClose}>
    ${text && html`<p class="quiet">${text}</p>`}
    <nav class="steps" aria-label="Path on this device">
      ${listing?.above.flatMap((entry, index) => [index > 0 && html`<${Icon} name="right"/>`, breadcrumbButton(entry)])}</nav>
    <ul class="chooser" ref=${list} tabindex="0"
      aria-label="Folder contents">${listing?.entries.map(
        (entry) => html`<li key=${entry.path}>
      <button class="name" aria-pressed=${entry.kind === "file" ? entry.path === file?.path : null}
        onClick=${() => (entry.kind === "folder" ? openFolder(entry.path) : setFile(entry.path === file?.path ? null : entry))}>
        <${Icon} name=${iconOf(entry)}/><${SafeName}>${entry.name}<//></button></li>`,
      )}
      ${listing?.entries.length === 0 && html`<li class="empty">Nothing to select in this folder.</li>`}</ul>
    ${
      (listing?.is_cut || query.search) &&
      html`<label>Not all names are shown. Search this folder:
      <input type="search" value=${query.search}
        onInput=${(event) => setQuery({ path: listing.above.at(-1).path, search: event.target.value })}/></label>`
    }
    ${error && html`<${ErrorNote} error=${error}/>`}
    ${
      isForSharing &&
      html`<label class="row"><input type="checkbox" checked=${sync && !file} disabled=${Boolean(file)}
      onChange=${() => setSync(!sync)}/>Keep the folder in sync, and let all members edit it</label>`
    }
    <div class="buttons"><button onClick=${onClose}>Cancel</button>
      <button class="main" disabled=${isDisallowed} onClick=${choose}>
        <span class="shortened">${isDisallowed ? "Open a folder first" : `${confirmLabel} ${chosen.name}`}</span></button></div><//>`;
}
