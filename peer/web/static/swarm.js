// The live view of a running download: a piece map, and one row for each peer.
//
// `swarm` is the `SwarmSnapshot` of a transfer row. Its strings `states` and `copies` have one character for
// each cell of the map: the piece's state, and the number of connected peers that have the piece.

import { html } from "/preact.js";
import { Advanced } from "/components.js";
import { formatRate, pluralize } from "/format.js";
import { formatUser, isAccessKey } from "/roles.js";

const STATES = { v: "verified", r: "requested", m: "missing" };
const RARITIES_MAX = 4;

const percent = (part, whole) => `${Math.floor((100 * part) / whole)} %`;

/** Many devices share an access key, so their labels include the device. */
function peerLabel({ user, device, peer_id }) {
  const id = peer_id.slice(0, 12);
  return isAccessKey(user) ? `${formatUser(user)}/${device || id}` : user || id;
}

/** The verified fraction of the rarest pieces. Under rarest-first, the leftmost one leads. */
function Rarities({ cells }) {
  const counts = [...new Set(cells.map((cell) => cell.copies))].sort().slice(0, RARITIES_MAX);
  const rarity = (copies) => {
    const all = cells.filter((cell) => cell.copies === copies);
    const verified = all.filter((cell) => cell.state === "verified").length;
    return html`<label key=${copies} class="row">${pluralize(copies, "copy", "copies")}
      <progress value=${verified / all.length}></progress>${percent(verified, all.length)}</label>`;
  };
  return html`<div class="row legend"><span>Verified, rarest first:</span>${counts.map(rarity)}</div>`;
}

function PeerRow({ peer, pieces }) {
  return html`<tr class=${peer.is_connected ? "" : "quiet"}><td><bdi>${peerLabel(peer)}</bdi></td>
    <td>${peer.path ?? "–"}</td>
    <td class="number">${peer.is_connected ? percent(peer.available_pieces, pieces) : "–"}</td>
    <td class="number">${peer.is_connected ? formatRate(peer.rate_bytes_per_second) : "Disconnected"}</td>
    <td class="number">${peer.pieces}</td><td class="number">${peer.requests}</td></tr>`;
}

export const Swarm = ({ swarm }) =>
  html`<${Advanced} topic="where the data comes from"><${SwarmDetails} swarm=${swarm}/><//>`;

function SwarmDetails({ swarm }) {
  const cells = [...swarm.states].map((letter, index) => {
    const copies = Number(swarm.copies[index]);
    return { state: letter === "m" && !copies ? "unavailable" : STATES[letter], copies };
  });
  const states = [...Object.values(STATES), "unavailable"];
  const summary = states.map((state) => `${cells.filter((cell) => cell.state === state).length} ${state}`);
  const sample = cells.length < swarm.pieces ? `${cells.length} of ` : "";
  return html`<div class="swarm">
    <div class="pieces" role="img" aria-label=${`Piece map: ${summary.join(", ")}`}>
      ${cells.map(({ state, copies }) => html`<span class=${`piece ${state}`}>${copies}</span>`)}</div>
    <div class="row legend">
      ${states.map((state) => html`<span class="row"><span class=${`piece ${state}`}></span>${state}</span>`)}
      <span>${sample}${pluralize(swarm.pieces, "piece")}, each with its number of copies on peers</span></div>
    <${Rarities} cells=${cells}/>
    ${
      swarm.peers.length > 0 &&
      html`<table class="list" aria-label="Peers"><thead><tr><th>Peer</th><th>Path</th>
        ${["Has", "Rate", "Pieces sent", "In flight"].map((text) => html`<th class="number">${text}</th>`)}</tr></thead>
      <tbody>${swarm.peers.map((peer) => html`<${PeerRow} key=${peer.peer_id} peer=${peer} pieces=${swarm.pieces}/>`)}</tbody></table>`
    }
    ${swarm.omitted_peers > 0 && html`<p class="quiet">and ${pluralize(swarm.omitted_peers, "other peer")}</p>`}</div>`;
}
