// The view of a group: requests to join, its files, its people, and the place to drop files.

import { html, useEffect, useMemo, useRef, useState } from "/preact.js";
import { act, copyFile } from "/peer.js";
import { Icon, PieceMap, Ring, Trouble, counted, day, sized, speed, time, timeLeft, useAction } from "/parts.js";

const FILES_SHOWN = 100;
export const failureOf = (followed, name) => followed?.command_failures.find((each) => each.name === name)?.why;
export const isKey = (user) => /^key:.+:[0-9]+$/.test(user);
const isAdmin = (group) => group.role === "owner" || group.role === "admin";

/** Say in a few words where a file is. `row` is its row of `ps`, `start` a download that has no row yet,
 * and `failure` why the command of `follow --exec` has failed for it. */
export function situation(file, row, start, failure) {
  const isOld = row && file && row.manifest_id !== file.manifest_id;
  if (!row || (isOld && row.state === "complete")) {
    if (start) return { tone: "waiting", text: start.reason ? `Waiting: ${start.reason}` : "Starting…", isActive: true };
    if (isOld) return { tone: "new", text: "You have an older version", canGet: "Update", icon: "down" };
    if (file.seeders) return { tone: "", text: `${counted(file.seeders, "person has", "people have")} it`, canGet: "Get", icon: "down" };
    return { tone: "waiting", text: "Nobody who has all of it is online", canGet: "Get", icon: "down" };
  }
  const share = row.size_bytes ? row.done_bytes / row.size_bytes : 1;
  const percent = `${Math.floor(share * 100)} %`;
  const rate = row.rate_bytes_per_second;
  switch (row.state) {
    case "complete": {
      if (failure) return { tone: "bad", text: `On this computer, but ${failure}`, share: 1 };
      const sending = row.upload_bytes_per_second > 0 && `sending ${speed(row.upload_bytes_per_second)}`;
      return { tone: "good", text: sending ? `On this computer · ${sending}` : "On this computer", share: 1, icon: "done" };
    }
    case "downloading":
      return { tone: "moving", share, isActive: true, text: [percent, speed(rate), timeLeft((row.size_bytes - row.done_bytes) / rate),
        row.peers && `from ${counted(row.peers, "person", "people")}`].filter(Boolean).join(" · ") };
    case "paused": return { tone: "", share, isActive: true, text: `Paused at ${percent}` };
    case "changed": return { tone: "waiting", text: `Not shared: ${row.reason || "you changed it on the disk"}`, icon: "done" };
    case "missing": return { tone: "waiting", text: "Not found on the disk any more", canGet: "Get", icon: "down" };
    case "failed": return { tone: "bad", share, text: `Stopped: ${row.reason}`, canGet: "Try again" };
    default: return { tone: "waiting", share, isActive: row.piece_map !== "", text: row.reason ? `${percent} · waiting: ${row.reason}` : `${percent} · ${row.state}` };
  }
}

export function File({ file, row, start, problem, failure, me, showGroup }) {
  const [isOpen, setOpen] = useState(false);
  const [busy, error, run, forget] = useAction();
  return useMemo(() => {
    const { group, name, size_bytes } = file || row;
    const at = { shared: `${group}/${name}` };
    const now = situation(file, row, start, failure);
    const isDownload = Boolean(row && row.piece_map && row.state !== "complete");
    const from = file && (file.shared_by === me ? "from you" : `from ${file.shared_by}`);
    return html`<li class="file">
      <${Ring} share=${now.share || 0} tone=${now.tone} icon=${now.icon}/>
      <div class="what">
        <button class="name" aria-expanded=${isOpen} onClick=${() => setOpen(!isOpen)}>${name}<${Icon} name="more"/></button>
        <div class="quiet">${[showGroup && group, sized(size_bytes), from].filter(Boolean).join(" · ")}</div>
        <div class=${`state ${now.tone}`}>${now.text}</div>
      </div>
      <div class="buttons">
        ${now.canGet && html`<button class="main" disabled=${busy} aria-label=${`${now.canGet} ${name}`} onClick=${() => run(() => act("page.get", at))}>${now.canGet}</button>`}
        ${now.isActive && row && (row.state === "paused"
          ? html`<button class="main" disabled=${busy} aria-label=${`Continue ${name}`} onClick=${() => run(() => act("downloads.resume", at))}>Continue</button>`
          : html`<button disabled=${busy} aria-label=${`Pause ${name}`} onClick=${() => run(() => act("downloads.pause", at))}>Pause</button>`)}
        ${now.isActive && !row && html`<button aria-label=${`Cancel ${name}`} onClick=${() => run(() => act("downloads.cancel", at))}>Cancel</button>`}
      </div>
      ${isDownload && html`<${PieceMap} map=${row.piece_map} label=${`${Math.floor(row.done_bytes * 100 / row.size_bytes)} percent of ${name} is on this computer`}/>`}
      ${problem && html`<${Trouble} error=${problem} onClose=${() => act("page.dismiss", at)}/>`}
      ${error && html`<${Trouble} error=${error} onClose=${forget}/>`}
      ${isOpen && html`<${Details} file=${file} row=${row} run=${run} isDownload=${isDownload}/>`}
    </li>`;
  }, [file, row, start, problem, failure, isOpen, busy, error]);
}

function Details({ file, row, run, isDownload }) {
  const [peers, setPeers] = useState(null);
  const [, error, ask] = useAction();
  const at = { shared: `${(file || row).group}/${(file || row).name}` };
  const unshare = () => act("files.unshare", at).catch((refusal) => {
    if (refusal.code !== "last-copy") throw refusal;
    return confirm(`${refusal.message} Nobody else can get it afterwards. Stop sharing it?`) && act("files.unshare", { ...at, force: true });
  });
  useEffect(() => { if (file) ask(async () => setPeers((await act("files.info", at)).peers)); }, [file]);
  return html`<div class="details">
    ${error && html`<${Trouble} error=${error}/>`}
    ${file && html`<h4>Who has it</h4>`}
    ${peers && (peers.length ? html`<ul class="plain">${peers.map((peer) => html`<li key=${peer.peer_id}>${peer.user}${peer.computer && `/${peer.computer}`}: <span class="quiet">${peer.complete ? "all of it" : "a part"}</span></li>`)}</ul>`
      : html`<p class="quiet">Nobody who is online now.</p>`)}
    ${file && file.kind === "folder" && html`<${Folder} at=${at} run=${run}/>`}
    ${row && html`<h4>On this computer</h4><p class="path">${row.path}</p>`}
    <div class="buttons">
      ${isDownload && html`<button onClick=${() => run(() => act("downloads.cancel", at))}>Cancel the download</button>`}
      ${row && !isDownload && html`<button onClick=${() => run(unshare)}>Stop sharing from here</button>`}
    </div></div>`;
}

/** The files of a folder, of which some can be got. */
function Folder({ at, run }) {
  const [files, setFiles] = useState(null), [chosen, setChosen] = useState(new Set()), [isAll, setAll] = useState(false);
  const [busy, error, ask] = useAction();
  const choose = (path) => setChosen((before) => { const after = new Set(before); after.delete(path) || after.add(path); return after; });
  // Patterns are those of .gitignore: from the folder on, and with special characters escaped.
  const only = () => [...chosen].map((path) => `/${path.replace(/[\\*?[\]!# ]/g, "\\$&")}`);
  if (!files) return html`<div><button disabled=${busy} onClick=${() => ask(async () => setFiles(await act("files.list_folder", at)))}>${busy ? "Reading…" : "Show its files"}</button>
    ${error && html`<${Trouble} error=${error}/>`}</div>`;
  return html`<h4>${counted(files.length, "file")}</h4>
    <ul class="tree">${(isAll ? files : files.slice(0, FILES_SHOWN)).map((file) => html`<li key=${file.path}><label>
      <input type="checkbox" checked=${chosen.has(file.path)} onChange=${() => choose(file.path)}/><span class="grow">${file.path}</span><span class="quiet">${sized(file.size_bytes)}</span></label></li>`)}</ul>
    ${!isAll && files.length > FILES_SHOWN && html`<button onClick=${() => setAll(true)}>Show all ${files.length}</button>`}
    <div><button class="main" disabled=${!chosen.size} onClick=${() => run(() => act("page.get", { ...at, only: only() }))}>Get ${chosen.size ? counted(chosen.size, "file") : "chosen files"}</button></div>`;
}

export function Group({ group, files, rows, starts, problems, followed, me }) {
  const [search, setSearch] = useState(""), [isAll, setAll] = useState(false), [isInviting, setInviting] = useState(false);
  const found = files.filter((file) => file.name.toLowerCase().includes(search.toLowerCase()))
    .sort((one, other) => (one.shared_at < other.shared_at ? 1 : -1));
  const shown = isAll ? found : found.slice(0, FILES_SHOWN);
  return html`<main>
    <div class="title"><h2>${group.name}</h2>
      ${group.role !== "reader" && !isKey(me) && html`<button onClick=${() => setInviting(!isInviting)} aria-expanded=${isInviting}><${Icon} name="people"/>Invite</button>`}</div>
    ${isInviting && html`<${Invite} group=${group}/>`}
    ${group.requests.map((request) => html`<${Request} key=${request.user} group=${group.name} user=${request.user}/>`)}
    ${group.role === null ? html`<div class="card empty"><h3>You asked to join</h3><p>An admin of ${group.name} has to let you in. This page then shows its files.</p></div>` : html`
      <section class="card" aria-label="Files">
        ${files.length > 8 && html`<input class="search" type="search" id="search" placeholder=${`Search ${files.length} files`} aria-label="Search files" value=${search} onInput=${(event) => setSearch(event.target.value)}/>`}
        ${shown.length ? html`<ul class="files">${shown.map((file) => html`<${File} key=${file.name} file=${file} row=${rows.get(file.name)}
            start=${starts.get(file.name)} problem=${problems.get(file.name)} failure=${failureOf(followed, file.name)} me=${me}/>`)}</ul>`
          : html`<div class="empty"><h3>${search ? "No file has this name" : "Nothing is shared here yet"}</h3>
              ${!search && group.role !== "reader" && html`<p>Drop a file below, and everybody in ${group.name} can have it.</p>`}</div>`}
        ${found.length > shown.length && html`<button class="wide" onClick=${() => setAll(true)}>Show all ${found.length}</button>`}
      </section>
      ${[...rows.values()].filter((row) => row.is_source && !row.manifest_id).map((row) => html`<div class="note" role="status" key=${row.name}><span><strong>${row.name}</strong> is ${row.reason}</span></div>`)}
      <${Follow} group=${group.name} followed=${followed}/>
      ${group.role === "reader" ? html`<p class="quiet">You can download the files of ${group.name}, and change nothing.</p>` : html`<${Drop} group=${group.name} files=${files}/>`}
      <${People} group=${group} me=${me}/>`}
  </main>`;
}

function Request({ group, user }) {
  const [busy, error, run] = useAction();
  const answer = (action) => run(() => act(action, { group, user }));
  return html`<div class="note" role="status"><span class="grow"><strong>${user}</strong> asks to join.</span>
    <button class="main" disabled=${busy} aria-label=${`Let ${user} in`} onClick=${() => answer("groups.accept")}>Let in</button>
    <button disabled=${busy} aria-label=${`Refuse ${user}`} onClick=${() => answer("groups.reject")}>No</button>
    ${error && html`<${Trouble} error=${error}/>`}</div>`;
}

/** Makes a link for one person. Only admins can. */
function Invite({ group }) {
  const [made, setMade] = useState(null), [isCopied, setCopied] = useState(false), [busy, error, run] = useAction();
  useEffect(() => { if (isAdmin(group)) run(async () => setMade(await act("group_links.create", { group: group.name }))); }, []);
  if (busy) return html`<p class="quiet" role="status">Making a link…</p>`;
  if (made) {
    const copy = () => navigator.clipboard.writeText(made.link).then(() => setCopied(true));
    return html`<section class="card" aria-label="Invite"><h3>Send this link to one person</h3>
      <div class="row"><input readonly value=${made.link} aria-label="Link" onFocus=${(event) => event.target.select()}/>
        <button class="main" onClick=${copy}>${isCopied ? "Copied" : "Copy"}</button></div>
      ${made.warning && html`<p role="alert">${made.warning}</p>`}
      <p class="quiet">It lets one person into ${group.name}, until ${time(made.expires_at)}. ${made.makes_accounts ? "They install Trimaran, and type:"
        : "It works only for people who have an account here: new people need a link from the tracker's owner first. They type:"} <code>trimaran join</code></p></section>`;
  }
  return html`<section class="card" aria-label="Invite"><h3>Invite somebody to ${group.name}</h3>
    ${error && html`<${Trouble} error=${error}/>`}
    ${!isAdmin(group) && html`<p>Only the owner and the admins can make a link. Ask ${group.members.filter(isAdmin).map((member) => member.user).join(" or ")} for one.</p>`}</section>`;
}

/** Whether files arrive by themselves, and which are held back. */
function Follow({ group, followed }) {
  const [busy, error, run, forget] = useAction();
  const start = () => run(() => act("client.follow", { group }));
  const held = followed ? followed.held_back : [];
  return html`<section class="card" aria-label="Follow">
    <div class="row"><span class="grow">${followed ? html`New files arrive by themselves in <span class="path">${followed.folder}</span>` : "You choose which files you get."}</span>
      ${followed && (followed.command || followed.mirror) ? html`<span class="quiet">It ${followed.command ? "runs a command" : "is a mirror"}. To stop it: <code>trimaran unfollow ${group}</code></span>`
        : followed ? html`<button disabled=${busy} onClick=${() => run(() => act("client.unfollow", { group }))}>Stop following</button>`
        : html`<button disabled=${busy} onClick=${start}>Get all files, and new ones</button>`}</div>
    ${followed && followed.reason && html`<p class="quiet" role="status">Nothing arrives now: ${followed.reason}.</p>`}
    ${held.length > 0 && html`<details><summary>${counted(held.length, "file")} held back</summary>
      <ul>${held.slice(0, FILES_SHOWN).map((each) => html`<li key=${each.name}>${each.name}: <span class="quiet">${each.why}</span></li>`)}</ul></details>`}
    ${error && html`<${Trouble} error=${error} onClose=${forget}/>`}</section>`;
}

function People({ group, me }) {
  return html`<section class="card" aria-label="People"><h3>People</h3><ul class="people">${group.members.map((member) =>
    html`<li key=${member.user}><span class="face" aria-hidden="true">${member.user.slice(0, 1).toUpperCase()}</span>
      <span>${member.user}${member.user === me && html` <span class="quiet">(you)</span>`}<br/>
      <span class="quiet">${member.role === "member" ? `since ${day(member.since)}` : member.role}</span></span></li>`)}</ul></section>`;
}

/** Shares files that are dropped or chosen. A browser does not tell their paths, so the peer gets a copy. */
function Drop({ group, files }) {
  const [isOver, setOver] = useState(false), [path, setPath] = useState(""), [progress, setProgress] = useState(null);
  const [busy, error, run, forget] = useAction();
  const input = useRef();
  const share = (path, name, replace) => act("client.share", { path, group, name, replace });
  const isKnown = (name) => files.some((each) => each.name === name);
  const isWanted = (name) => !isKnown(name) || confirm(`${name} is in ${group} already. Share this as its new version?`);
  const sharePath = async (event) => {
    event.preventDefault();
    const name = path.split("/").filter(Boolean).pop();
    if (isWanted(name) && await run(() => share(path, null, isKnown(name)))) setPath("");
  };
  const shareAll = (list) => run(async () => {
    for (const file of list) {
      if (!isWanted(file.name)) continue;
      setProgress({ name: file.name, share: 0 });
      try {
        const path = await copyFile(group, file, (share) => setProgress({ name: file.name, share }));
        await act("page.share_copy", { group, name: file.name, path, replace: isKnown(file.name) });
      } finally {
        setProgress(null);
      }
    }
  });
  const drop = (event) => {
    event.preventDefault();
    setOver(false);
    shareAll([...event.dataTransfer.files]);
  };
  return html`<section class=${`drop${isOver ? " over" : ""}`} aria-label="Share files" onDragOver=${(event) => { event.preventDefault(); setOver(true); }}
      onDragLeave=${() => setOver(false)} onDrop=${drop}>
    ${progress ? html`<p role="status">${progress.share < 1 ? `Copying ${progress.name}: ${Math.floor(progress.share * 100)} %` : `Reading ${progress.name}…`}</p>
        <progress value=${progress.share} aria-label=${`Copying ${progress.name}`}></progress>`
      : html`<p><strong>Drop files here</strong> to share them with ${group}, or <button disabled=${busy} onClick=${() => input.current.click()}>Choose files</button></p>
        <input ref=${input} type="file" multiple hidden onChange=${(event) => { shareAll([...event.target.files]); event.target.value = ""; }}/>
        <details><summary>Share a folder, or a large file without a copy</summary>
          <form class="row" onSubmit=${sharePath}>
            <input required value=${path} placeholder="/home/me/photos" aria-label="Path on this computer" onInput=${(event) => setPath(event.target.value)}/>
            <button disabled=${busy}>${busy ? "Reading…" : "Share"}</button></form></details>`}
    ${error && html`<${Trouble} error=${error} onClose=${forget}/>`}</section>`;
}
