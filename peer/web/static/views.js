// The views that do not belong to a group: Transfers, Trackers, Settings, and New group.

import { html, useState } from "/preact.js";
import { callAction, quit, withHints } from "/api.js";
import { Advanced, ErrorNote, SafeName, highlightCommands, showPrompt, useAction } from "/components.js";
import { Details } from "/details.js";
import { Devices } from "/devices.js";
import { formatDevice, pluralize, inviteType } from "/format.js";
import { NetworkSwitch } from "/network.js";
import { formatUser } from "/roles.js";
import { useQuery } from "/queries.js";
import { COLUMNS, Cells, shareStatus } from "/rows.js";
import { Swarm } from "/swarm.js";
import { Table, arraySource } from "/table.js";

/** The sort order of transfer states, with active transfers first. */
const STATE_ORDER = [
  "downloading",
  "waiting",
  "verifying",
  "queued",
  "hashing",
  "failed",
  "paused",
  "changed",
  "missing",
  "complete",
];

/** Removed shares sort last. The others sort by state, with uploading shares first within a state. */
function compareTransfers(a, b) {
  const isUploading = (item) => item.row.upload_bytes_per_second > 0;
  return (
    a.row.is_removed - b.row.is_removed ||
    STATE_ORDER.indexOf(a.row.state) - STATE_ORDER.indexOf(b.row.state) ||
    isUploading(b) - isUploading(a) ||
    (a.key < b.key ? -1 : 1)
  );
}

/** All transfers of this device. `fileOf(row)` returns a row's share, if the group still lists it. */
export function Transfers({ rows, groups, fileOf, localOf, me }) {
  const [openedKey, setOpenedKey] = useState(null);
  const items = rows
    .map((row) => {
      const file = fileOf(row);
      const key = `${row.group}/${row.name}/${row.manifest_id}`;
      return {
        key,
        name: row.name,
        kind: file?.kind ?? "file",
        size: row.size_bytes,
        modified: file?.shared_at ?? "",
        file,
        entry: null,
        where: [row.group],
        row,
        showsSending: true,
      };
    })
    .sort(compareTransfers);
  const opened = items.find((item) => item.key === openedKey && item.file);
  const running = !opened && items.find((item) => item.row.swarm);
  const cells = (item) => {
    return html`<${Cells} item=${item} local=${localOf(item.row, item.row)} group=${groups.get(item.row.group)}
    onOpen=${() => setOpenedKey(item.key)}/>`;
  };
  return html`<div class="title"><h1>Transfers</h1></div>
    ${
      running &&
      html`<section class="card"><h2>Downloading <${SafeName}>${running.name}<//></h2>
      <p class="quiet"><${SafeName}>${shareStatus(running.file, localOf(running.row, running.row)).text ?? ""}<//></p>
      <${Swarm} swarm=${running.row.swarm}/></section>`
    }
    <div class="browser">
    <${Table} label="Transfers" source=${arraySource(items)} columns=${COLUMNS} cells=${cells}>
      ${
        !items.length &&
        html`<div class="empty"><h2>No transfers yet</h2>
        <p>Open a group to download or add a file.</p></div>`
      }<//></div>
    ${
      opened &&
      html`<${Details} group=${groups.get(opened.row.group)} file=${opened.file} entry=${null} row=${opened.row} me=${me}
      onClose=${() => setOpenedKey(null)}/>`
    }`;
}

function nodeStatus(node) {
  if (!node.reachable) {
    return "Unreachable";
  }
  return node.ready ? "Online" : `Not ready: ${node.reason}`;
}

/** The page for those who run trackers. `trackers` is the document of that name. */
export function Trackers({ trackers }) {
  const { summary, problems = [], cluster, own_id } = trackers ?? {};
  const nodeRow = (node) => html`<tr key=${node.id}>
    <td>${node.user ? formatDevice(node) : node.id}${node.id === own_id && " (this device)"}</td>
    <td class=${`state ${node.ready ? "" : "bad"}`}>${nodeStatus(node)}</td>
    <td class="quiet wide-only">${node.address}</td>
    <td class="quiet wide-only">${node.role ?? "–"}</td>
    <td class="number wide-only">${node.lag === null ? "–" : pluralize(node.lag, "entry", "entries")}</td></tr>`;
  return html`<div class="title"><h1>Trackers</h1></div>
    <p class="quiet">Trackers record who is in each group, and which version of each file is the latest.
      ${" "}The files themselves go directly between devices.</p>
    ${problems.map(
      (problem) => html`<div class="note waiting" key=${problem.cause}><div class="grow">
        <strong>${problem.cause}</strong><div>${highlightCommands(problem.remedy)}</div>
        ${problem.details.map((line) => html`<div class="quiet">${highlightCommands(line)}</div>`)}</div></div>`,
    )}
    ${!trackers && html`<p class="quiet">Loading…</p>`}
    ${
      cluster &&
      html`<section class="card wide">
      <p role="status"><strong>${summary}.</strong></p>
      <table class="list"><thead><tr><th>Runs on</th><th>Status</th><th class="wide-only">Address</th><th class="wide-only">Role</th>
        <th class="number wide-only" title="Committed log entries that the tracker has yet to apply">Lag</th></tr></thead>
        <tbody>${cluster.nodes.map(nodeRow)}</tbody></table>
      <p class="quiet">${cluster.leader ? `Raft: ${cluster.leader} leads term ${cluster.term}.` : `Raft: term ${cluster.term} has no leader.`}</p></section>`
    }`;
}

function DesktopSettings() {
  const [busy, error, run, clearError] = useAction();
  const device = useQuery("ui.device", {}, busy, 0).data;
  const checkbox = (
    action,
    isOn,
    text,
  ) => html`<label class="row"><input type="checkbox" key=${Boolean(error)}
    defaultChecked=${isOn} onChange=${({ target }) => run(() => callAction(action, { enabled: target.checked }))}/>${text}</label>`;
  const confirmAndQuit = () =>
    showPrompt({
      title: "Quit Trimaran?",
      text: `This device stops syncing until you open Trimaran again${device.starts_at_login ? ", or next log in" : ""}.`,
      note:
        device.is_operator &&
        html`<p class="note waiting">This device runs a tracker, so sync may pause for the other members too.</p>`,
      yes: "Quit",
      work: quit,
    });
  return html`<section class="card"><h2>Desktop</h2>
    ${device && checkbox("ui.autostart", device.starts_at_login, "Start Trimaran when I log in")}
    ${device && checkbox("ui.notifications", device.notifies, "Notify me of conflicts, questions and requests")}
    ${device && html`<div><button onClick=${confirmAndQuit}>Quit Trimaran</button></div>`}
    ${error && html`<${ErrorNote} error=${error} onClose=${clearError}/>`}</section>`;
}

const MEBIBYTE = 1 << 20;
export function Settings({ limits, me, reachability }) {
  const [busy, error, run, clearError] = useAction();
  const [isSaved, setSaved] = useState(false);
  // The edited text of each field. Without this state, every render would restore the saved limit.
  const [typed, setTyped] = useState({});
  const handleInput = ({ target }) => {
    setTyped((before) => ({ ...before, [target.name]: target.value }));
    setSaved(false);
  };
  const save = async (event) => {
    event.preventDefault();
    const rate = (name) => Math.round(Number(event.target[name].value.replace(",", ".")) * MEBIBYTE);
    const change = { up_bytes_per_second: rate("up"), down_bytes_per_second: rate("down") };
    setSaved(Boolean(await run(() => callAction("client.limits", change))));
  };
  const field = (name, label, bytes) => html`<label>${label}<span class="row">
    <input name=${name} pattern="[0-9]*[.,]?[0-9]+" title="A number, like 2.5" inputmode="decimal"
    value=${typed[name] ?? (bytes ? Number((bytes / MEBIBYTE).toFixed(3)) : "")} placeholder="no limit"
      onInput=${handleInput}/> MiB/s</span></label>`;
  return html`<div class="title"><h1>Settings</h1></div>
    <form class="card" onSubmit=${save}><h2>Bandwidth limits of this device</h2>
      <div class="fields">${field("down", "Download limit", limits.down_bytes_per_second)}
        ${field("up", "Upload limit", limits.up_bytes_per_second)}</div>
      <div class="row"><button class="main" disabled=${busy}>Save</button>${
        isSaved && html`<span class="state good" role="status">Saved</span>`
      }</div>
      ${error && html`<${ErrorNote} error=${error} onClose=${clearError}/>`}</form>
    <${DesktopSettings}/><${Devices} me=${me}/>
    <section class="card"><h2>Connections</h2><${NetworkSwitch}/>
      ${reachability && html`<${Advanced} topic="addresses"><p class="quiet">${reachability}</p><//>`}</section>
    <section class="card"><h2>Account</h2>
      <p>You are logged in as <strong>${formatUser(me)}</strong>. To set a password, run in a terminal: <code>trimaran passwd</code></p></section>
    <section class="card"><h2>Files</h2>
      <p>Files that you download or drop here go to the folder <code>Trimaran</code> in your home folder.</p></section>`;
}

/**
 * Accept an invite. An invite to another cluster creates an account there, so ask again if `name` is taken.
 */
async function join(link, name) {
  try {
    return await callAction("client.join", { link, name });
  } catch (error) {
    const otherName =
      error.code === "conflict" &&
      (await showPrompt({
        title: `${name} is already taken in that team`,
        yes: "Join",
        field: { label: "Another name", value: `${name}2` },
      }));
    if (!otherName) {
      throw error;
    }
    return join(link, otherName);
  }
}

/** Forms to create or join a group. `onDone(group, home)` gets `home` if the group is in another cluster. */
export function NewGroup({ isFirst, me, onDone }) {
  const [busy, error, run, clearError] = useAction();
  const submitHandler =
    (action, hints = {}) =>
    async (event) => {
      event.preventDefault();
      const group = event.target.group.value.trim();
      const isLink = Boolean(inviteType(group));
      const result = await run(() =>
        isLink ? join(group, me) : callAction(action, { group }).catch(withHints(hints)),
      );
      if (result) {
        onDone(isLink ? (result.group ?? result.groups[0]) : group, result.home);
      }
    };
  return html`<div class="title"><h1>${isFirst ? "Welcome" : "New group"}</h1></div>
    ${isFirst && html`<p>Files are shared in groups. You have not joined a group yet.</p>`}
    ${error && html`<${ErrorNote} error=${error} onClose=${clearError}/>`}
    <form class="card" onSubmit=${submitHandler("groups.create", { conflict: "Choose another name, or ask below to join that group." })}>
      <h2>Create a group</h2><div class="row">
      <input name="group" required maxlength="64" placeholder="family" aria-label="Name of the new group"/>
        <button class="main" disabled=${busy}>Create</button></div></form>
    <form class="card" onSubmit=${submitHandler("groups.join")}><h2>Join a group</h2><div class="row">
      <input name="group" required placeholder="trimaran-join:…" aria-label="Link, or name of the group to join"/>
        <button disabled=${busy}>Join</button></div>
      <p class="quiet">Paste an invite link, or enter a group's name to send its admins a join request.
      </p></form>`;
}
