// What the lists of people, computers, links and keys have in common: the table, the question before an act, and its outcome.

import { html, useEffect, useRef, useState } from "/preact.js";
import { askAgain } from "/answers.js";
import { Menu, Trouble, ask, counted, named, time, useAction, withCommands } from "/parts.js";

const ROWS_SHOWN = 50;
const FILTER_FROM_ROWS = 12;

const keyWords = (key) =>
  `the access key ${key.name} of ${key.group}${key.running ? ` (${counted(key.running, "computer")} running)` : ""}`;

/** Returns [run, outcome, busy]. `run` does some work. If that returns sentences, `outcome` shows them until they are closed. */
export function useActs() {
  const [busy, error, run, forget] = useAction(), [said, setSaid] = useState(null), place = useRef();
  const start = (work) => run(async () => {
    setSaid(null);
    try {
      const result = await work(setSaid);
      if (Array.isArray(result)) setSaid(result);
    } finally {
      askAgain();
    }
  });
  useEffect(() => { place.current?.scrollIntoView({ block: "nearest" }); }, [error, said]);
  const outcome = (error || said) && html`<div ref=${place}>${error ? html`<${Trouble} error=${error} onClose=${forget}/>`
    : html`<div class="note" role="status"><div class="grow"><${Sentences} all=${said}/></div>
        <button onClick=${() => setSaid(null)}>OK</button></div>`}</div>`;
  return [start, outcome, busy];
}

const Sentences = ({ all }) => all.filter(Boolean).map((each) =>
  html`<span class="said">${typeof each === "string" ? withCommands(each) : each}</span>`);

/** What an act ends, as a sentence. `ending` are its `Consequences`. */
export function endsWords(verb, { links, keys, keepers }) {
  const all = [links && counted(links, "invite"), keys.length && named(keys.map(keyWords)),
    keepers.length && `the keeper${keepers.length > 1 ? "s" : ""} ${named(keepers)}`].filter(Boolean);
  return all.length > 0 && `${verb} ${named(all)}.`;
}

/** Ask before an act, and say what it ends. Returns what the user has answered. */
export function agree({ title, yes, text, ending, field }) {
  const warnings = ending ? [endsWords("This ends", ending), ...ending.last_copies].filter(Boolean) : [];
  const all = [...text, ...warnings.map((each) => html`<strong>${each}</strong>`)];
  return ask({ title, yes, field, danger: true, text: html`<${Sentences} all=${all}/>` });
}

export function unawareWords(unaware, whom) {
  if (!unaware) return "The trackers did not say which computers have not heard of it yet.";
  return unaware.peers.length > 0 && unaware.until && `Computers of ${named([...new Set(unaware.peers.map((peer) => peer.user))])} `
    + `have not heard of it. Until they reach a tracker they may send files to ${whom}, at the longest until ${time(unaware.until)}.`;
}

/** A titled table. A row is {key, cells, items}; its first cell is a text that names it. Columns after the second need a wide screen. */
export function List({ title, columns, rows, error, empty, button, outcome, children }) {
  const [filter, setFilter] = useState("");
  const matches = (cell) => typeof cell === "string" && cell.toLowerCase().includes(filter.toLowerCase());
  const found = (rows || []).filter((row) => row.cells.some(matches));
  const kind = (index) => (index > 1 ? "wide-only quiet" : "");
  return html`<section class="people-list" aria-label=${title}>
    <div class="row"><h2 class="grow">${title}${rows?.length > 0 && html` <span class="quiet">${rows.length}</span>`}</h2>
      ${(filter || rows?.length >= FILTER_FROM_ROWS) && html`<input type="search" placeholder="Filter" aria-label=${`Filter ${title}`}
        value=${filter} onInput=${(event) => setFilter(event.target.value)}/>`}${button}</div>
    ${outcome}
    ${error && html`<p class="state waiting">This list cannot be read now. ${error.message}</p>`}
    ${found.length > 0 && html`<table class="list">
      <thead><tr>${columns.map((each, index) => html`<th class=${kind(index)}>${each}</th>`)}
        <th class="actions"><span class="unseen">Actions</span></th></tr></thead>
      <tbody>${found.slice(0, ROWS_SHOWN).map((row) => html`<tr key=${row.key}>
        ${row.cells.map((cell, index) => html`<td class=${kind(index)} title=${typeof cell === "string" ? cell : null}>${cell}</td>`)}
        <td class="actions"><${Menu} label=${`Actions for ${row.label || row.cells[0]}`} items=${row.items || []}/></td>
      </tr>`)}</tbody></table>`}
    ${rows && !found.length && html`<p class="quiet">${rows.length ? "Nothing matches." : empty}</p>`}
    ${found.length > ROWS_SHOWN && html`<p class="quiet">${found.length - ROWS_SHOWN} more. Use the filter to find them.</p>`}
    ${children}</section>`;
}

export const marked = (text) => html`<span class="state waiting" title=${text}>${text}</span>`;
