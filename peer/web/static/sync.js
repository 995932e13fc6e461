// The panel of synced folders: the state of each, what it waits for, and the questions and conflicts that need an
// answer. A `folder` is a `SyncFolder` report from the daemon, whose paths are absolute.

import { html, useEffect, useMemo, useState } from "/preact.js";
import { callAction } from "/api.js";
import {
  ErrorNote,
  Icon,
  SafeName,
  highlightCommands,
  showPrompt,
  showToast,
  useAction,
  withoutCommands,
} from "/components.js";
import {
  formatDeviceLabel,
  formatList,
  formatSize,
  formatTime,
  pluralize,
  quoteGitCommands,
  shellQuote,
} from "/format.js";
import { Preview } from "/preview.js";
import { PathList } from "/publishing.js";
import { useQuery } from "/queries.js";
import { folderRoute, routeTo, shareRef } from "/routes.js";
import { SYNC_EFFECTS, SelectionDialog, deselectedPaths, targetOf } from "/selective_sync.js";
import { FilePicker } from "/sharing.js";
import { showInFolder } from "/trash.js";

const ITEMS_SHOWN = 5;
const ANSWER_PENDING_MS = 15_000;
const CONFLICT_MARKER = /\.conflict-([\p{L}\p{N}_-]+)-\d{4}-\d\d-\d\d(?:-\d+)?(?=\.|$)/u;
// The group's version resolves these problems. Its download lists the affected files, and asks for confirmation.
const REPLACEABLE = ["pinned", "unsafe-path", "target-exists"];

/** The display of each state. Several folders are summarized by the first state that any of them has. */
const STATES = {
  unknown: { tone: "", icon: "warning", text: "Unknown" }, // The daemon is not responding.
  stalled: { tone: "bad", icon: "warning", text: "Stalled" },
  blocked: { tone: "bad", icon: "warning", text: "Blocked" },
  offline: { tone: "waiting", icon: "warning", text: "Offline" },
  "needs-answer": { tone: "waiting", icon: "warning", text: "Needs an answer" },
  paused: { tone: "", icon: "pause", text: "Paused" },
  waiting: { tone: "waiting", icon: "clock", text: "Waiting" },
  syncing: { tone: "moving", icon: "sync", text: "Syncing…" },
  sending: { tone: "moving", icon: "up", text: "Sending" },
  unsent: { tone: "", icon: "clock", text: "Changes not delivered" },
  partial: { tone: "waiting", icon: "warning", text: "Some files not synced" },
  unshared: { tone: "waiting", icon: "warning", text: "Some files not shared" },
  skipped: { tone: "", icon: "close", text: "Not synced" },
  "up-to-date": { tone: "good", icon: "done", text: "Up to date" },
};

/** Whether only the command line may change a folder. */
const isProtected = (folder) => Boolean(folder.command) || folder.mode === "mirror";
const isMisplaced = (folder) =>
  ["folder-moved", "deleted-locally", "directory-missing"].includes(folder.reason_code) &&
  !isProtected(folder);
const isSending = (folder) => folder.only_copies.length > 0 && folder.waiting_for.length > 0;
const act = (action, folder) =>
  callAction(`sync.${action}`, { shared: targetOf(folder), path: folder.folder });

export const conflictsOf = (folder) =>
  folder.conflicts.filter(({ code }) => code === "conflict" && folder.mode !== "mirror");

/** Return the paths of the conflict copies, as one array for each file that has any. */
function copiesByFile(folder) {
  const byFile = new Map();
  for (const { original, path } of conflictsOf(folder)) {
    byFile.set(original, [...(byFile.get(original) ?? []), path]);
  }
  return [...byFile.values()];
}

export const countAnswers = (folders) =>
  folders.reduce((sum, folder) => sum + folder.questions.length + copiesByFile(folder).length, 0);

/** Split an absolute path into its share's `name`, and the `inner` path. `path` starts with the share's name on disk. */
export function locate(folder, absolutePath) {
  const path = absolutePath.slice((folder.name ? folder.folder.lastIndexOf("/") : folder.folder.length) + 1);
  const [top, ...inner] = path.split("/");
  return { name: folder.name || top.replace(CONFLICT_MARKER, ""), path, inner: inner.join("/") };
}

function shortPath(folder, absolutePath) {
  const { path, inner } = locate(folder, absolutePath);
  return (folder.name && inner) || path;
}

/** Return the largest paths that wait for disk space, relative to the folder. */
const waitingPaths = (folder) =>
  folder.questions.flatMap(({ sizes }) =>
    Object.keys(sizes).map((path) => path.slice(folder.folder.length + 1)),
  );

const PATHS_MAX = 100; // A report lists at most this many paths of each kind.

/** Format the devices that a folder waits for, such as "Ana's laptop (offline)". */
const awaitedDevices = (folder) =>
  formatList(folder.waiting_for.map((text) => text.replace(/^.+?(?=(?: \(offline\))?$)/, formatDeviceLabel)));

function stateOf(folder) {
  const isIdle = ["up-to-date", "partial"].includes(folder.sync_state);
  if (isIdle && conflictsOf(folder).length) {
    return "needs-answer";
  }
  const hasOnlineReceiver =
    isSending(folder) && folder.waiting_for.some((device) => !device.endsWith("(offline)"));
  if (isIdle && hasOnlineReceiver) {
    return "sending";
  }
  if (folder.sync_state !== "up-to-date") {
    return folder.sync_state;
  }
  if (isSending(folder)) {
    return "unsent";
  }
  return folder.mode !== "receive-only" && folder.unpublished.length > 0 ? "unshared" : "up-to-date";
}

/** The worst state of the `folders`. `unshared` lists the local files near them that nothing will publish. */
export function SyncState({ folders, unshared }) {
  const states = [...folders.map(stateOf), unshared.length > 0 && "unshared"];
  const state = Object.keys(STATES).find((candidate) => states.includes(candidate));
  const { tone, icon, text } = STATES[state];
  const count = folders.flatMap((folder) =>
    folder.mode === "receive-only" ? [] : folder.unpublished,
  ).length;
  const waits = ["offline", "paused"].includes(state) && count > 0;
  const changes = count < PATHS_MAX ? pluralize(count, "change waits", "changes wait") : "many changes wait";
  return html`<span class="sync-state state ${tone}"><${Icon} name=${icon}/>${waits ? `${text}: ${changes}` : text}</span>`;
}

/** `groups` is a Map of group documents, `filesOf(group)` returns a group's shares, and `unsharedOf(group)` its unshared files. */
export function SyncPanel({ folders, groups, filesOf, unsharedOf, userHome }) {
  const [busy, error, run, clearError] = useAction();
  const managed = folders.filter((folder) => !isProtected(folder));
  const arePaused = managed.every((folder) => folder.sync_state === "paused");
  const toggleAll = () =>
    run(() => Promise.all(managed.map((folder) => act(arePaused ? "resume" : "pause", folder))));
  return html`<div class="title"><h1>Synced folders</h1>
      ${managed.length > 1 && html`<button class="plain" disabled=${busy} onClick=${toggleAll}>${arePaused ? "Resume all" : "Pause all"}</button>`}</div>
    ${error && html`<${ErrorNote} error=${error} onClose=${clearError}/>`}
    ${folders.map(
      (
        folder,
      ) => html`<${SyncedFolder} key=${`${folder.group}${folder.folder}`} folder=${folder} filesOf=${filesOf} userHome=${userHome}
        unshared=${unsharedOf(folder.group).filter(({ path }) => `${path}/`.startsWith(`${folder.folder}/`))}
        members=${groups.get(folder.group)?.members ?? []} mayWrite=${groups.get(folder.group)?.role !== "reader"}/>`,
    )}
    ${
      !folders.length &&
      html`<div class="empty"><h2>This device syncs no folders</h2><p>Open a group, and click “Choose what to sync”.</p></div>`
    }
    ${folders.length > 0 && html`<${HistorySize}/>`}`;
}

/** The disk space that the history store uses. Its budget is far larger than most folders, so it is named only when it matters. */
function HistorySize() {
  const device = useQuery("ui.device", {}).data;
  if (!device?.history_bytes) {
    return null;
  }
  const { history_bytes: usedBytes, history_budget_bytes: budgetBytes } = device;
  return html`<p class="quiet">So that you can undo changes, the history of your files takes another ${formatSize(usedBytes)} on this device.
    ${usedBytes > budgetBytes / 2 && ` Old versions are deleted to keep it below ${formatSize(budgetBytes)}.`}</p>`;
}

function SyncedFolder({ folder, members, mayWrite, filesOf, unshared, userHome }) {
  const [busy, error, run, clearError] = useAction();
  const [isChoosing, setChoosing] = useState(false);
  const { group, name, folder: path } = folder;
  const isPaused = folder.sync_state === "paused";
  const isDirectory = !name || filesOf(group).some((file) => file.name === name && file.kind === "folder");
  const stop = () =>
    showPrompt({
      title: `Stop syncing ${name || group}?`,
      text: `The files stay in ${path}, and in the group.`,
      yes: "Stop syncing",
      work: () => act("remove", folder),
    });
  const toggle = async () => {
    await act(isPaused ? "resume" : "pause", folder);
    showToast(`${isPaused ? "Resumed" : "Paused"} syncing ${name || group}.`);
  };
  const controls = isProtected(folder)
    ? html`<p class="quiet">This folder ${folder.command ? "runs a command" : "is a mirror"}.
        ${" "}To stop syncing it, run: <code>trimaran sync remove ${shellQuote(targetOf(folder))} ${shellQuote(path)}</code></p>`
    : html`<span class="buttons">
        ${isDirectory && folder.mode !== "send-only" && html`<button onClick=${() => setChoosing(true)}>Choose files…</button>`}
        <button class=${isPaused ? "main" : ""} disabled=${busy} onClick=${() => run(toggle)}>${isPaused ? "Resume" : "Pause"}</button>
        <button onClick=${stop}>Stop</button></span>`;
  return html`<section class="card synced-folder" aria-label=${path}>
    <div class="row"><${Icon} name=${isDirectory ? "folder" : "file"}/><div class="grow">
        <h2><a href=${folderRoute(group, name && isDirectory ? [name] : [])}><${SafeName}>${name ? `${group} › ${name}` : group}<//></a></h2>
        <p class="quiet">${path.startsWith(`${userHome}/`) ? `~${path.slice(userHome.length)}` : path}</p></div>
      <span role="status"><${SyncState} folders=${[folder]} unshared=${unshared}/></span></div>
    <${Items} folder=${folder} members=${members} mayWrite=${mayWrite}/>
    ${folder.advice && html`<p class="quiet">${highlightCommands(folder.advice)}</p>`}
    <${Activity} folder=${folder}/>
    ${error && html`<${ErrorNote} error=${error} onClose=${clearError}/>`}
    <div class="row controls"><p class="quiet grow">${folder.tag && `It follows the tag ${folder.tag}. `}${SYNC_EFFECTS[folder.mode]}</p>${controls}</div>
    ${isChoosing && html`<${SelectionDialog} folder=${folder} files=${filesOf(group)} waiting=${waitingPaths(folder)} onClose=${() => setChoosing(false)}/>`}</section>`;
}

/** What a folder is waiting for, and what it leaves out, as labelled rows. */
function Activity({ folder }) {
  const names = (paths, total) => {
    const short = paths.map((path) => shortPath(folder, path));
    return short.length > 0 && formatList(short, "and", total);
  };
  const totalIfCut = (paths) => (paths.length < PATHS_MAX ? undefined : Infinity);
  const asked = new Set(folder.questions.flatMap((question) => question.paths));
  const rows = [
    [
      folder.mode === "receive-only" || folder.sync_state === "up-to-date" ? "Not shared" : "Not shared yet",
      names(
        folder.unpublished.filter((path) => !asked.has(path)),
        totalIfCut(folder.unpublished),
      ),
    ],
    ["To download", names(folder.missing, folder.missing_count)],
    ["Latest version only here", formatList(folder.only_copies)],
    [isSending(folder) ? "Stay online for" : "Waiting for", awaitedDevices(folder)],
    ["Scanned every minute", folder.unwatched_reason],
    ["Left out here", formatList(deselectedPaths(folder))],
    [
      "Ignored",
      names(
        folder.ignored.map(({ path }) => path),
        totalIfCut(folder.ignored),
      ),
    ],
  ].filter(([, text]) => text);
  return (
    rows.length > 0 &&
    html`<dl>${rows.map(([label, text]) => html`<dt class="quiet">${label}</dt><dd><${SafeName}>${text}<//></dd>`)}</dl>`
  );
}

const pathProblem = (folder, issue) => ({
  ...issue,
  ...locate(folder, issue.path),
  title: shortPath(folder, issue.path),
});

/** The first path of a folder that does not reach this or another device, for the group's page. Synced folders lists all. */
export function FirstProblem({ folder }) {
  if (isMisplaced(folder)) {
    return html`<${MisplacedFolder} folder=${folder}/>`;
  }
  const issue = folder.conflicts.find(
    ({ code }) => code === "unstorable-elsewhere" || (folder.sync_state === "partial" && code !== "conflict"),
  );
  return (
    issue &&
    html`<${Problem} folder=${folder} ...${pathProblem(folder, issue)} title=${locate(folder, issue.path).path}/>`
  );
}

function Items({ folder, members, mayWrite }) {
  const [limit, setLimit] = useState(ITEMS_SHOWN);
  const conflicts = conflictsOf(folder);
  const acceptable = folder.ignored.filter(({ code }) => code === "unsafe-path" && !folder.name);
  const paths = [...folder.conflicts, ...acceptable]
    .filter((issue) => !conflicts.includes(issue))
    .map((issue) => pathProblem(folder, issue));
  // The reason of a share repeats that of its first path, its question, or the outage.
  const isExplained = ({ name, code }) =>
    paths.some((issue) => issue.name === name && issue.code === code) ||
    folder.questions.some((question) => question.kind === code) ||
    folder.sync_state === "offline";
  const shares = [...folder.skipped, ...folder.command_failures]
    .filter((share) => (folder.name || !share.is_intentional) && !isExplained(share))
    .map((share) => ({ ...share, title: share.name }));
  if (folder.sync_state === "blocked" && !shares.length) {
    shares.push({ title: "Nothing can be synced", reason: folder.reason });
  }
  if (folder.sync_state === "stalled") {
    shares.unshift({ title: "Syncing has stalled", reason: folder.reason });
  }
  if (isMisplaced(folder)) {
    return html`<${MisplacedFolder} folder=${folder}/>`;
  }
  const items = [
    ...folder.questions.map(
      (question) => html`<${Question} key=${question.id} folder=${folder} question=${question}/>`,
    ),
    ...deletionItems(folder, mayWrite),
    ...copiesByFile(folder).map((copies) =>
      copies.length === 1
        ? html`<${Conflict} key=${copies[0]} folder=${folder} path=${copies[0]} members=${members}/>`
        : html`<${ManyCopies} key=${copies[0]} folder=${folder} copies=${copies}/>`,
    ),
    ...[...shares, ...paths].map(
      (issue) => html`<${Problem} key=${`${issue.code}/${issue.title}`} folder=${folder} ...${issue}/>`,
    ),
  ];
  return html`${items.slice(0, limit)}
    ${items.length > limit && html`<div><button class="small" onClick=${() => setLimit(limit * 4)}>Show more of ${items.length}</button></div>`}`;
}

/** A folder that is not at its path. If the daemon has not found it nearby, the user can say where it is. */
function MisplacedFolder({ folder }) {
  const [isPicking, setPicking] = useState(false);
  const [, error, run, clearError] = useAction();
  const follow = (path) => callAction("sync.move", { shared: targetOf(folder), path });
  const { moved_to: movedTo } = folder;
  const title = `${folder.name || folder.group} ${movedTo ? "was moved or renamed" : "is missing"}`;
  const answer = movedTo
    ? ["Sync it there", () => follow(movedTo)]
    : ["I have moved it…", () => setPicking(true)];
  return html`<${Item} title=${title} answers=${[answer]}>
      ${movedTo ? html`It is now at <${SafeName}>${movedTo}<//>.` : highlightCommands(folder.reason)}<//>
    ${error && html`<${ErrorNote} error=${error} onClose=${clearError}/>`}
    ${
      isPicking &&
      html`<${FilePicker} title="Where is the folder now?" confirmLabel="Sync"
        onChosen=${({ path }) => run(() => follow(path))} onClose=${() => setPicking(false)}/>`
    }`;
}

/** One thing that needs attention. `answers` are pairs of a label and a function, and falsy ones are skipped. */
function Item({ title, answers, onShow, children }) {
  const [busy, error, run, clearError] = useAction();
  const [isAnswered, setAnswered] = useState(false);
  // An answered item disappears with the next report. If it does not, its buttons are enabled again.
  useEffect(() => {
    const timer = isAnswered && setTimeout(() => setAnswered(false), ANSWER_PENDING_MS);
    return () => clearTimeout(timer);
  }, [isAnswered]);
  const button = ([label, work]) => html`<button class="small" key=${label} disabled=${busy || isAnswered}
    onClick=${async () => setAnswered(Boolean(await run(work)))}>${label}</button>`;
  return html`<div class="note waiting" role="group" aria-label=${title}>
    <div class="grow"><strong><${SafeName}>${title}<//></strong><div>${children}</div></div>
    <span class="buttons">${answers.filter(Boolean).map(button)}
      ${onShow && html`<button class="plain" title="Show in folder" aria-label="Show in folder" onClick=${onShow}><${Icon} name="folder"/></button>`}</span>
    ${error && html`<${ErrorNote} error=${error} onClose=${clearError}/>`}</div>`;
}

/** Return an item for each large deletion that a folder has applied within the last day. */
export function deletionItems({ group, deletions }, mayWrite) {
  return deletions.map(({ name, versions, message }) => {
    const restore = async () => {
      const { warnings } = await callAction("client.restore", {
        shared: shareRef({ group, name }),
        deleted_in: versions,
      });
      showToast(warnings[0] ?? "The files are restored.");
    };
    return html`<${Item} key=${`${name}@${versions}`} title=${message} answers=${[mayWrite && ["Restore these files", restore]]}>
      ${!mayWrite && "A member who may write can restore them."}<//>`;
  });
}

function Question({ folder, question }) {
  const { id, message, answers } = question;
  const count = question.count + question.published_count;
  const [isOpen, setOpen] = useState(false);
  // The id changes with the paths, so a long list is not rendered again with every report.
  const [paths, notes] = useMemo(() => {
    const deleted = new Set(question.deleted_paths);
    const noteOf = (path) =>
      path in question.sizes ? formatSize(question.sizes[path]) : question.reasons[path];
    const entries = [
      ...question.paths.map((path) => [path, deleted.has(path) ? "deleted" : noteOf(path)]),
      ...question.published_paths.map((path) => [path, "already shared"]),
    ].map(([path, note]) => [shortPath(folder, path), note]);
    return [entries.map(([path]) => path), new Map(entries)];
  }, [id]);
  const list = html`<${PathList} label="Affected files" paths=${paths} notes=${notes}/>`;
  const send = (answer) => callAction("sync.answer", { shared: targetOf(folder), answer, question: id });
  return html`<${Item} title=${quoteGitCommands(message)} answers=${Object.entries(answers).map(([answer, label]) => [label, () => send(answer)])}>
    ${
      count <= ITEMS_SHOWN
        ? list
        : html`<details onToggle=${(event) => setOpen(event.target.open)}>
          <summary><${SafeName}>${paths[0]}<//> and ${pluralize(count - 1, "other")}</summary>${isOpen && list}</details>`
    }<//>`;
}

/** A conflict copy. Its name tells its author, and the file's history tells the author of the other side. */
function Conflict({ folder, path, members }) {
  const { group } = folder;
  const { name, inner } = locate(folder, path);
  const shared = `${shareRef({ group, name })}/${inner.replace(CONFLICT_MARKER, "")}`;
  const changes = useQuery("client.log", { shared }, folder.sync_state).data?.changes ?? [];
  const sides = useQuery("ui.conflict_sides", { group, path }, [folder.sync_state, folder.unpublished]).data;
  const authors = changes.map((change) => change.changed_by);
  const shown = shortPath(folder, path);
  const label = shown.match(CONFLICT_MARKER)?.[1];
  const second = members.find(({ user }) => user.replace(/[^\p{L}\p{N}_-]/gu, "-") === label)?.user ?? label;
  // A merge of divergent versions has no author. It has restored the side that did not become the copy.
  const first = authors.at(-1) || authors.findLast((author) => author && author !== second);
  const areNamed = first && second && first !== second;
  const keep = (side) => async () => {
    await callAction("ui.resolve_conflict", { group, path, keep: side });
    showToast(
      side === "both" ? "The conflict copy is now a separate file." : "The other version is in the trash.",
    );
  };
  const answers = [
    [areNamed ? `Keep ${first}'s` : "Keep the current file", keep("original")],
    [areNamed ? `Keep ${second}'s` : "Keep the conflict copy", keep("copy")],
    ["Keep both", keep("both")],
  ];
  return html`<${Item} title=${shown.replace(CONFLICT_MARKER, "")} answers=${answers} onShow=${() => showInFolder(group, name, inner)}>
    ${areNamed ? `${first} and ${second} both changed it.` : "It was changed on two devices."}
    ${
      sides &&
      html`<div class="sides">
      <${Side} label=${areNamed ? `${first}'s` : "The current file"} name=${shown.replace(CONFLICT_MARKER, "")} side=${sides[0]}/>
      <${Side} label=${areNamed ? `${second}'s` : "The conflict copy"} name=${shown} side=${sides[1]}/></div>`
    }<//>`;
}

/** Several conflict copies of one file, as from two editors that save automatically. One answer resolves all. */
function ManyCopies({ folder, copies }) {
  const { group } = folder;
  const { name, inner } = locate(folder, copies[0]);
  const [chosen, setChosen] = useState(copies[0]);
  const path = copies.includes(chosen) ? chosen : copies[0];
  const sides = useQuery("ui.conflict_sides", { group, path }, [folder.sync_state, folder.unpublished]).data;
  const title = shortPath(folder, path).replace(CONFLICT_MARKER, "");
  const keep = (side, othersSide) => async () => {
    await callAction("ui.resolve_conflict", { group, path, keep: side });
    for (const other of copies.filter((copy) => copy !== path)) {
      await callAction("ui.resolve_conflict", { group, path: other, keep: othersSide });
    }
    showToast(
      side === "both"
        ? "The conflict copies are now separate files."
        : "The other versions are in the trash.",
    );
  };
  const answers = [
    ["Keep the current file", keep("original", "original")],
    ["Keep the selected copy", keep("copy", "original")],
    ["Keep all", keep("both", "both")],
  ];
  return html`<${Item} title=${title} answers=${answers} onShow=${() => showInFolder(group, name, inner)}>
    It was changed on several devices, and has ${copies.length} conflict copies.
    <div><select aria-label="Conflict copy" value=${path} onChange=${(event) => setChosen(event.target.value)}>
      ${copies.map((copy) => html`<option key=${copy} value=${copy}>${copy.split("/").pop()}</option>`)}</select></div>
    ${
      sides &&
      html`<div class="sides"><${Side} label="The current file" name=${title} side=${sides[0]}/>
      <${Side} key=${path} label="The selected copy" name=${shortPath(folder, path)} side=${sides[1]}/></div>`
    }<//>`;
}

/** One side of a conflict. Previews show only what the group has, because a tab may not read other local files. */
function Side({ label, name, side }) {
  const facts = side
    ? `${formatTime(side.modified_at)} · ${formatSize(side.size_bytes)}`
    : "A folder, a link, or deleted";
  return html`<figure><figcaption><strong><${SafeName}>${label}<//></strong><p class="quiet">${facts}</p></figcaption>
    ${side?.shared && html`<${Preview} shared=${side.shared} name=${name}/>`}
    ${side && !side.shared && html`<p class="quiet">It has no preview, because it is not shared yet.</p>`}</figure>`;
}

/** A path or a share that cannot be synced. `inner` is set for a path. */
function Problem({ folder, title, name, inner, code, reason }) {
  const shared = shareRef({ group: folder.group, name });
  const replace = async () => {
    await callAction("ui.get_instead", { shared });
    location.hash = routeTo("group", folder.group);
  };
  const answers = [
    REPLACEABLE.includes(code) && !folder.name && !isProtected(folder) && ["Use the group's", replace],
    code === "paused" && ["Resume the download", () => callAction("transfers.resume", { shared })],
  ];
  return html`<${Item} title=${title} answers=${answers} onShow=${inner && (() => showInFolder(folder.group, name, inner))}>
    ${highlightCommands(answers.some(Boolean) ? withoutCommands(reason) : reason)}<//>`;
}
