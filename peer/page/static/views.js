// The views beside the groups: all transfers, the trackers, the settings, and a new group.

import { html, useState } from "/preact.js";
import { act, hinting } from "/peer.js";
import { Computers } from "/computers.js";
import { Details } from "/details.js";
import { COLUMNS, Cells } from "/rows.js";
import { Table, sourceOf } from "/table.js";
import { Trouble, ask, counted, useAction } from "/parts.js";

const ORDER = ["downloading", "waiting", "verifying", "queued", "hashing", "failed", "paused", "changed", "missing", "complete"];

export function Transfers({ rows, groups, fileOf, localOf, me }) {
  const [openedKey, setOpenedKey] = useState(null);
  const items = rows.map((row) => {
    const file = fileOf(row), key = `${row.group}/${row.name}/${row.manifest_id}`;
    return { key, name: row.name, kind: file?.kind ?? "file", size: row.size_bytes, modified: file?.shared_at ?? "", file, entry: null,
      where: [row.group], row, showsSending: true };
  }).sort((one, other) => one.row.is_removed - other.row.is_removed || ORDER.indexOf(one.row.state) - ORDER.indexOf(other.row.state)
    || (other.row.upload_bytes_per_second > 0) - (one.row.upload_bytes_per_second > 0) || (one.key < other.key ? -1 : 1));
  const opened = items.find((item) => item.key === openedKey && item.file);
  const cells = (item) => html`<${Cells} item=${item} local=${localOf(item.row, item.row)} group=${groups.get(item.row.group)}
    onOpen=${() => setOpenedKey(item.key)}/>`;
  return html`<div class="title"><h1>Transfers</h1></div><div class="browser">
    <${Table} label="Transfers" source=${sourceOf(items)} columns=${COLUMNS} cells=${cells}>
      ${!items.length && html`<div class="empty"><h2>This computer has no files of a group yet</h2>
        <p>Choose a group, and get or share a file.</p></div>`}<//></div>
    ${opened && html`<${Details} group=${groups.get(opened.row.group)} file=${opened.file} entry=${null} row=${opened.row} me=${me}
      onClose=${() => setOpenedKey(null)}/>`}`;
}

function stateOfNode(node) {
  if (!node.reachable) return "Does not answer";
  const behind = node.committed - node.applied;
  return `${node.role === "leader" ? "Works, and leads" : "Works"}${behind > 100 ? `, ${behind} changes behind` : ""}`;
}

export function Trackers({ trackers }) {
  const nodes = trackers?.nodes ?? [], reached = nodes.filter((node) => node.reachable).length;
  const answers = reached < nodes.length ? `${reached} of ${counted(nodes.length, "tracker")} answer.`
    : reached === 1 ? "The tracker answers." : `All ${reached} trackers answer.`;
  return html`<div class="title"><h1>Trackers</h1></div>
    <p class="quiet">Trackers know who is in a group and who has which file. The files go directly from person to person.</p>
    ${!trackers && html`<p class="quiet">Asking them…</p>`}
    ${trackers?.error && html`<${Trouble} error=${trackers.error}/>`}
    ${nodes.length > 0 && html`<section class="card">
      <p>${answers} ${!trackers.quorum && "Changes have to wait until most of them answer. Downloads continue."}</p>
      <table class="list"><thead><tr><th>Tracker</th><th class="wide-only">Address</th><th>State</th></tr></thead>
        <tbody>${nodes.map((node) => html`<tr key=${node.id}><td>${node.id}</td><td class="quiet wide-only">${node.address}</td>
          <td class=${`state ${node.reachable ? "" : "bad"}`}>${stateOfNode(node)}</td></tr>`)}</tbody></table></section>`}`;
}

const MEBIBYTE = 1 << 20;
export function Settings({ limits, me, reachability }) {
  const [busy, error, run, forget] = useAction(), [isSaved, setSaved] = useState(false);
  const [typed, setTyped] = useState({}); // by field; without it, each render would put the saved limit back
  const type = ({ target }) => { setTyped((before) => ({ ...before, [target.name]: target.value })); setSaved(false); };
  const save = async (event) => {
    event.preventDefault();
    const rate = (name) => Math.round(Number(event.target[name].value.replace(",", ".")) * MEBIBYTE);
    const change = { up_bytes_per_second: rate("up"), down_bytes_per_second: rate("down") };
    setSaved(Boolean(await run(() => act("client.limits", change))));
  };
  const field = (name, label, bytes) => html`<label>${label}<span class="row">
    <input name=${name} pattern="[0-9]*[.,]?[0-9]+" title="A number, like 2.5" inputmode="decimal"
    value=${typed[name] ?? (bytes ? Number((bytes / MEBIBYTE).toFixed(3)) : "")} placeholder="no limit"
      onInput=${type}/> MiB/s</span></label>`;
  return html`<div class="title"><h1>Settings</h1></div>
    <form class="card" onSubmit=${save}><h2>Speed limits of this computer</h2>
      <div class="fields">${field("down", "Receive at most", limits.down_bytes_per_second)}
        ${field("up", "Send at most", limits.up_bytes_per_second)}</div>
      <div class="row"><button class="main" disabled=${busy}>Save</button>${isSaved
        && html`<span class="state good" role="status">Saved</span>`}</div>
      ${error && html`<${Trouble} error=${error} onClose=${forget}/>`}</form>
    <${Computers} me=${me}/>
    ${reachability && html`<section class="card"><h2>Connections</h2><p>${reachability}</p></section>`}
    <section class="card"><h2>Account</h2>
      <p>You are signed in as <strong>${me}</strong>. To choose a password, type in a terminal: <code>trimaran passwd</code></p></section>
    <section class="card"><h2>Files</h2>
      <p>What you get or drop on this page goes to the folder <code>Trimaran</code> in your home folder.</p></section>`;
}

/** A link to another cluster makes an account there, under the user's name if that is free. */
async function join(link, name) {
  try {
    return await act("client.join", { link, name });
  } catch (error) {
    const other = error.code === "conflict"
      && await ask({ title: `${name} is taken there`, yes: "Join", field: { label: "Another name", value: `${name}2` } });
    if (!other) throw error;
    return join(link, other);
  }
}

export function NewGroup({ isFirst, me, onDone }) {
  const [busy, error, run, forget] = useAction();
  const send = (action, hints = {}) => async (event) => {
    event.preventDefault();
    const group = event.target.group.value.trim();
    const isLink = /trimaran-\w+:/i.test(group);
    const done = await run(() => isLink ? join(group, me) : act(action, { group }).catch(hinting(hints)));
    if (done) onDone(isLink ? done.group ?? done.groups[0] : group, done.home);
  };
  return html`<div class="title"><h1>${isFirst ? "Welcome" : "New group"}</h1></div>
    ${isFirst && html`<p>Files are shared in groups. You are in none yet.</p>`}
    ${error && html`<${Trouble} error=${error} onClose=${forget}/>`}
    <form class="card" onSubmit=${send("groups.create", { conflict: "Choose another name, or ask below to join that group." })}>
      <h2>Make a group</h2><div class="row">
      <input name="group" required maxlength="64" placeholder="family" aria-label="Name of the new group"/>
        <button class="main" disabled=${busy}>Make it</button></div></form>
    <form class="card" onSubmit=${send("groups.join")}><h2>Join a group</h2><div class="row">
      <input name="group" required placeholder="trimaran-join:…" aria-label="Link, or name of the group to join"/>
        <button disabled=${busy}>Join</button></div>
      <p class="quiet">Paste the link that you were sent. With only the name of a group, you ask to join it, and an admin lets you in.
      </p></form>`;
}
