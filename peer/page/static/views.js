// The views beside the groups: all transfers, the trackers, the settings, and a new group.

import { html, useState } from "/preact.js";
import { act } from "/peer.js";
import { File, failureOf } from "/group.js";
import { Ring, Trouble, counted, useAction } from "/parts.js";

const ROWS_SHOWN = 100;
const ORDER = ["downloading", "waiting", "verifying", "queued", "hashing", "failed", "paused", "changed", "missing", "complete"];

export function Transfers({ rows, files, problems, followed, me }) {
  const [isAll, setAll] = useState(false);
  const sorted = [...rows].sort((one, other) => ORDER.indexOf(one.state) - ORDER.indexOf(other.state)
    || other.upload_bytes_per_second - one.upload_bytes_per_second);
  const shown = isAll ? sorted : sorted.slice(0, ROWS_SHOWN);
  return html`<main><div class="title"><h2>Transfers</h2></div><section class="card" aria-label="Transfers">
    ${shown.length ? html`<ul class="files">${shown.map((row) => html`<${File} key=${`${row.group}/${row.name}/${row.manifest_id}`} showGroup row=${row}
        file=${files.get(`${row.group}/${row.name}`)} problem=${problems.get(`${row.group}/${row.name}`)}
        failure=${failureOf(followed.get(row.group), row.name)} me=${me}/>`)}</ul>`
      : html`<div class="empty"><h3>This computer has no files of a group yet</h3><p>Choose a group, and get or share a file.</p></div>`}
    ${sorted.length > shown.length && html`<button class="wide" onClick=${() => setAll(true)}>Show all ${sorted.length}</button>`}</section></main>`;
}

export function Trackers({ trackers }) {
  if (!trackers) return html`<main><div class="title"><h2>Trackers</h2></div><p class="quiet">Asking them…</p></main>`;
  const nodes = trackers.nodes || [], reached = nodes.filter((node) => node.reachable).length;
  const words = (node) => !node.reachable ? "Does not answer" : `${node.role === "leader" ? "Works, and leads" : "Works"}${node.committed - node.applied > 100 ? `, ${node.committed - node.applied} changes behind` : ""}`;
  return html`<main><div class="title"><h2>Trackers</h2></div>
    ${trackers.error && html`<${Trouble} error=${trackers.error}/>`}
    ${nodes.length > 0 && html`<section class="card"><p>${reached === nodes.length ? (reached === 1 ? "The tracker answers." : `All ${reached} trackers answer.`) : `${reached} of ${counted(nodes.length, "tracker")} answer.`}
      ${trackers.quorum ? "" : " Changes have to wait until most of them answer. Downloads continue."}</p>
      <ul class="files">${nodes.map((node) => html`<li class="file" key=${node.id}><${Ring} share=${node.reachable ? 1 : 0} tone=${node.reachable ? "good" : "bad"} icon=${node.reachable ? "done" : ""}/>
        <div class="what"><span class="name">${node.id}</span><div class="quiet">${node.address}</div><div class=${`state ${node.reachable ? "good" : "bad"}`}>${words(node)}</div></div></li>`)}</ul></section>`}
    <p class="quiet">Trackers know who is in a group and who has which file. The files go directly from person to person.</p></main>`;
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
  const field = (name, label, bytes) => html`<label>${label}<span class="row"><input name=${name} pattern="[0-9]*[.,]?[0-9]+" title="A number, like 2.5" inputmode="decimal"
    value=${typed[name] ?? (bytes ? Number((bytes / MEBIBYTE).toFixed(3)) : "")} placeholder="no limit" onInput=${type}/> MiB/s</span></label>`;
  return html`<main><div class="title"><h2>Settings</h2></div>
    <form class="card" onSubmit=${save}><h3>Speed limits of this computer</h3>
      <div class="fields">${field("down", "Receive at most", limits.down_bytes_per_second)}${field("up", "Send at most", limits.up_bytes_per_second)}</div>
      <div class="row"><button class="main" disabled=${busy}>Save</button>${isSaved && html`<span class="state good" role="status">Saved</span>`}</div>
      ${error && html`<${Trouble} error=${error} onClose=${forget}/>`}</form>
    ${reachability && html`<section class="card"><h3>Connections</h3><p>${reachability}</p></section>`}
    <section class="card"><h3>Account</h3><p>You are signed in as <strong>${me}</strong>. To choose a password, type in a terminal: <code>trimaran passwd</code></p></section>
    <section class="card"><h3>Files</h3><p>What you get or drop on this page goes to the folder <code>Trimaran</code> in your home folder.</p></section></main>`;
}

/** A link to another cluster makes an account there, under the user's name if that is free. */
async function join(link, name) {
  try {
    return await act("client.join", { link, name });
  } catch (error) {
    const other = error.code === "conflict" && prompt(`${name} is taken there. Another name:`, `${name}2`);
    if (!other) throw error;
    return join(link, other);
  }
}

export function NewGroup({ isFirst, me, onDone }) {
  const [busy, error, run, forget] = useAction();
  const send = (action) => async (event) => {
    event.preventDefault();
    const group = event.target.group.value.trim();
    const isLink = /#|trimaran-\w+:/i.test(group);
    const done = await run(() => isLink ? join(group, me) : act(action, { group }));
    if (done) onDone(isLink ? done.group ?? done.groups[0] : group, done.home);
  };
  return html`<main><div class="title"><h2>${isFirst ? "Welcome" : "New group"}</h2></div>
    ${isFirst && html`<p>Files are shared in groups. You are in none yet.</p>`}
    ${error && html`<${Trouble} error=${error} onClose=${forget}/>`}
    <form class="card" onSubmit=${send("groups.create")}><h3>Make a group</h3><div class="row"><input name="group" required maxlength="64" placeholder="family" aria-label="Name of the new group"/><button class="main" disabled=${busy}>Make it</button></div></form>
    <form class="card" onSubmit=${send("groups.join")}><h3>Join a group</h3><div class="row"><input name="group" required placeholder="trimaran-join:…" aria-label="Link, or name of the group to join"/><button disabled=${busy}>Join</button></div>
      <p class="quiet">Paste the link that you were sent. With only the name of a group, you ask to join it, and an admin lets you in.</p></form></main>`;
}
