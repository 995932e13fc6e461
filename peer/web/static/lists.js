// Building blocks for the lists of members, devices, invites and keys: a filterable table, a confirmation
// dialog for destructive actions, and the display of an action's outcome.
//
// An `impact` is the result of a dry run: `invites` counts the invites that an action revokes, `keys` and
// `replicas` list the access keys and storage devices that it removes, and `last_copies` has warnings about
// files that would be lost.

import { html, useEffect, useRef, useState } from "/preact.js";
import { ErrorNote, Menu, highlightCommands, showPrompt, useAction } from "/components.js";
import { formatDeviceLabel, formatList, formatTime, pluralize } from "/format.js";
import { refreshQueries } from "/queries.js";

const ROWS_SHOWN = 50;
const FILTER_FROM_ROWS = 12;

const describeKey = (key) =>
  `the access key ${key.name} of ${key.group}${key.running ? ` (${pluralize(key.running, "device")} running)` : ""}`;

/**
 * Like `useAction`, but it also renders the outcome and refreshes all queries. Returns [run, outcome, busy].
 *
 * `run(work)` calls `work(showOutcome)`. If `work` returns an array of messages or passes one to
 * `showOutcome`, the `outcome` element displays the messages until they are dismissed. It displays errors
 * too.
 */
export function useActionWithOutcome() {
  const [busy, error, run, clearError] = useAction();
  const [messages, setMessages] = useState(null);
  const container = useRef();
  const start = (work) =>
    run(async () => {
      setMessages(null);
      try {
        const result = await work(setMessages);
        if (Array.isArray(result)) {
          setMessages(result);
        }
      } finally {
        refreshQueries();
      }
    });
  useEffect(() => {
    container.current?.scrollIntoView({ block: "nearest" });
  }, [error, messages]);
  const outcome =
    (error || messages) &&
    html`<div ref=${container}>${
      error
        ? html`<${ErrorNote} error=${error} onClose=${clearError}/>`
        : html`<div class="note" role="status"><div class="grow"><${Sentences} all=${messages}/></div>
        <button onClick=${() => setMessages(null)}>OK</button></div>`
    }</div>`;
  return [start, outcome, busy];
}

const Sentences = ({ all }) =>
  all
    .filter(Boolean)
    .map(
      (sentence) =>
        html`<span class="said">${typeof sentence === "string" ? highlightCommands(sentence) : sentence}</span>`,
    );

/**
 * Return a sentence that starts with `prefix` and lists the invites, keys and replicas that an action
 * revokes, or false if there are none. The second argument is the result of a dry run such as
 * `groups.impact`.
 */
export function describeImpact(prefix, { invites, keys, replicas }) {
  const all = [
    invites && pluralize(invites, "invite"),
    keys.length && formatList(keys.map(describeKey)),
    replicas.length &&
      `the replica${replicas.length > 1 ? "s" : ""} on ${formatList(replicas.map(formatDeviceLabel))}`,
  ].filter(Boolean);
  return all.length > 0 && `${prefix} ${formatList(all)}.`;
}

/**
 * Confirm a destructive action. `text` is an array of sentences, and the optional `impact` from a dry run
 * adds warnings. The other options and the result are those of `showPrompt`.
 */
export function confirmAction({ title, yes, text, impact, field }) {
  const warnings = impact
    ? [describeImpact("This revokes", impact), ...impact.last_copies].filter(Boolean)
    : [];
  const all = [...text, ...warnings.map((warning) => html`<strong>${warning}</strong>`)];
  return showPrompt({ title, yes, field, danger: true, text: html`<${Sentences} all=${all}/>` });
}

/**
 * Return a warning about the devices that have not learned of the removal of `removed`, or a falsy value if
 * there are none. `unconfirmed` is falsy if the request for these devices failed.
 */
export function describeUnconfirmedPeers(unconfirmed, removed) {
  if (!unconfirmed) {
    return "Could not check which devices have been notified of the removal.";
  }
  if (!unconfirmed.peers.length || !unconfirmed.until) {
    return false;
  }
  const users = [...new Set(unconfirmed.peers.map((peer) => peer.user))];
  return (
    `Devices of ${formatList(users)} have not been notified yet. They may send files to ${removed} ` +
    `until they reach a tracker, or until ${formatTime(unconfirmed.until)} at the latest.`
  );
}

/**
 * A titled, filterable table. `rows` is undefined while loading. A row is {key, cells, items, label}:
 * `items` are its menu entries, and `label` or else the first cell names it. Narrow screens show only two
 * columns.
 */
export function List({ title, columns, rows, error, empty, button, outcome, children }) {
  const [filter, setFilter] = useState("");
  const matches = (cell) => typeof cell === "string" && cell.toLowerCase().includes(filter.toLowerCase());
  const found = (rows || []).filter((row) => row.cells.some(matches));
  const columnClass = (index) => (index > 1 ? "wide-only quiet" : "");
  return html`<section class="people-list" aria-label=${title}>
    <div class="row"><h2 class="grow">${title}${rows?.length > 0 && html` <span class="quiet">${rows.length}</span>`}</h2>
      ${
        (filter || rows?.length >= FILTER_FROM_ROWS) &&
        html`<input type="search" placeholder="Filter" aria-label=${`Filter ${title}`}
        value=${filter} onInput=${(event) => setFilter(event.target.value)}/>`
      }${button}</div>
    ${outcome}
    ${error && html`<p class="state waiting">This list could not be loaded. ${error.message}</p>`}
    ${
      found.length > 0 &&
      html`<table class="list">
      <thead><tr>${columns.map((column, index) => html`<th class=${columnClass(index)}>${column}</th>`)}
        <th class="actions"><span class="unseen">Actions</span></th></tr></thead>
      <tbody>${found.slice(0, ROWS_SHOWN).map(
        (row) => html`<tr key=${row.key}>
        ${row.cells.map((cell, index) => html`<td class=${columnClass(index)} title=${typeof cell === "string" ? cell : null}>${cell}</td>`)}
        <td class="actions"><${Menu} label=${`Actions for ${row.label || row.cells[0]}`} items=${row.items || []}/></td>
      </tr>`,
      )}</tbody></table>`
    }
    ${rows && !found.length && html`<p class="quiet">${rows.length ? "No matches." : empty}</p>`}
    ${found.length > ROWS_SHOWN && html`<p class="quiet">${found.length - ROWS_SHOWN} more. Use the filter to find them.</p>`}
    ${children}</section>`;
}

export const warningText = (text) => html`<span class="state waiting" title=${text}>${text}</span>`;
