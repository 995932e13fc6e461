// The files of a group: its shares, a folder in one, or what a search finds. Also what is done with the chosen rows.

import { html, useMemo, useState } from "/preact.js";
import { PeerError } from "/peer.js";
import { attempt, runJob } from "/jobs.js";
import { folderAddress, withSearch } from "/place.js";
import { COLUMNS, Cells, askToRemove, escaped, get, patternOf, remove, situation, situationOf } from "/rows.js";
import { itemOfShare, sorted, useFolder, useSearch } from "/sources.js";
import { MARKED_MAX, Table, sourceOf, useChoice } from "/table.js";
import { Icon, NAMES_SHOWN, Name, Trouble, counted, say } from "/parts.js";

const PATTERN_BYTES_MAX = 60_000; // the peer takes a request of 64 KiB

async function getPatterns(file, only) {
  if (only.length > MARKED_MAX + 1 || new Blob([JSON.stringify(only)]).size > PATTERN_BYTES_MAX) {
    throw new PeerError({ message: `Too many files of ${file.name} are chosen one by one.`, hint: "Choose fewer, or their whole folder." });
  }
  await get(file, only);
}

/** It changes when the marks of a share's files may have changed. */
const revisionOf = ({ row, gets }) => `${row?.state} ${row?.manifest_id} ${row?.reason} ${gets}`;

function Bar({ choice, onGet, onRemove, children }) {
  if (!choice.count) return html`<div class="bar quiet" role="status">${children}</div>`;
  const then = (work) => async () => (await work()) && choice.clear();
  return html`<div class="bar chosen"><strong role="status">${choice.count.toLocaleString("en")} chosen</strong>
    <button class="main" onClick=${then(onGet)}><${Icon} name="down"/>Get</button>
    ${onRemove && html`<button class="danger" onClick=${then(onRemove)}>Remove</button>`}
    <button class="plain" onClick=${choice.clear}>Clear</button></div>`;
}

const Empty = ({ title, children }) => html`<div class="empty"><h2>${title}</h2>${children}</div>`;

/** The top of a group. A search also looks inside its folders. */
export function Shares({ group, files, localOf, search, order, onOrder, onOpen }) {
  const shares = useMemo(() => files.map(itemOfShare), [files]);
  // Those on this computer first, because their lists are here.
  const folders = useMemo(() => files.filter((file) => file.kind === "folder").sort((one, other) =>
    Boolean(localOf(other).row) - Boolean(localOf(one).row) || (one.shared_at < other.shared_at ? 1 : -1)), [files]);
  const canBeRead = (file) => Boolean(file.seeders || file.leechers || file.as_of || localOf(file).row);
  const inside = useSearch(folders, search, canBeRead, (file) => revisionOf(localOf(file)));
  const items = useMemo(() => {
    const text = search.normalize().toLowerCase();
    return sorted([...shares.filter((item) => item.name.toLowerCase().includes(text)), ...inside.items], order);
  }, [shares, inside.items, search, order]);
  const source = useMemo(() => sourceOf(items), [items]), choice = useChoice(source, Infinity);
  const chosen = choice.count ? items.filter(choice.has) : [];

  const getChosen = () => {
    const wanted = new Map(); // by the name of the share
    for (const item of chosen.filter((each) => situationOf(each, localOf(each.file)).get)) {
      if (!wanted.has(item.file.name)) wanted.set(item.file.name, { name: item.file.name, file: item.file, entries: [] });
      wanted.get(item.file.name).entries.push(item.entry);
    }
    if (!wanted.size) say("All of it is here already, or on its way.");
    return runJob("Getting", [...wanted.values()], ({ file, entries }) =>
      getPatterns(file, entries.includes(null) ? [] : entries.map(patternOf)));
  };
  const mayRemove = chosen.every((item) => !item.entry && item.file.may_manage);
  const removeChosen = async () => await askToRemove(group, chosen.map((item) => item.file))
    && runJob("Removing", chosen.map((item) => item.file), remove);
  const isComplete = !inside.left && !inside.unasked && !inside.failed.length;
  return html`<${Table} label=${`Files of ${group.name}`} source=${source} columns=${COLUMNS} order=${order} onOrder=${onOrder}
    choice=${choice}
      cells=${(item) => html`<${Cells} item=${item} local=${localOf(item.file)} group=${group} onOpen=${onOpen}/>`}>
      ${!items.length && search && !inside.left && html`<${Empty} title=${isComplete ? "No file has this name" : "Nothing found so far"}/>`}
      ${!items.length && !search && html`<${Empty} title="Nothing is shared here yet">
        ${group.role !== "reader" && html`
          <p>Drop files here, or choose Share. Everybody in ${group.name} can then have them.</p>`}<//>`}<//>
    <${Bar} choice=${{ ...choice, count: chosen.length }} onGet=${getChosen} onRemove=${mayRemove && removeChosen}>
      ${search ? html`<${SearchState} group=${group.name} search=${search} count=${items.length} ...${inside}/>`
        : items.length > 0 && counted(items.length, "item")}<//>`;
}

function SearchState({ group, search, count, left, failed, more, unasked, goOn }) {
  const some = (names, show) => [...names.slice(0, NAMES_SHOWN).flatMap((name, index) => [index > 0 && ", ", show(name)]),
    names.length > NAMES_SHOWN && ` and ${names.length - NAMES_SHOWN} others`];
  const link = (name) => html`<a href=${withSearch(folderAddress(group, [name]), search)}><${Name}>${name}<//></a>`;
  return html`<span>${count.toLocaleString("en")} found.${left > 0 && ` Searching ${counted(left, "folder")}…`}</span>
    ${more.length > 0 && html`<span>There are more in ${some(more, link)}.</span>`}
    ${failed.length > 0 && html`<span class="state waiting">Could not be searched now: ${some(failed, link)}.</span>`}
    ${unasked > 0 && !left && html`<span class="state waiting">Not searched yet: ${counted(unasked, "folder")}.</span>
      <button class="small" onClick=${goOn}>Search on</button>`}`;
}

/** The pattern of all that a folder has, or that a search in it finds, in any case. */
function patternOfAll(path, search) {
  const anyCase = (letter) => {
    const [lower, upper] = [letter.toLowerCase(), letter.toUpperCase()];
    return lower !== upper && lower.length === upper.length ? `[${lower}${upper}]` : escaped(letter);
  };
  return `${path.map((name) => `/${escaped(name)}`).join("")}/**${search && `/*${[...search.normalize()].map(anyCase).join("")}*`}`;
}

/** A folder in the share `file`, at the group's current version. `path` lists the folders below the share. */
export function Folder({ group, file, path, localOf, search, order: wantedOrder, onOrder, onOpen }) {
  const local = localOf(file), now = situation(file, local), [tries, setTries] = useState(0);
  const order = wantedOrder.sort === "copies" ? { sort: "name", descending: false } : wantedOrder; // all have the copies of the share
  const source = useFolder(file, path, search, order, `${revisionOf(local)} ${tries} ${file.seeders > 0}`);
  const choice = useChoice(source, MARKED_MAX);
  const getChosen = () => attempt("Getting", file, () => {
    const marked = [...choice.marked.values()].map((item) => patternOf(item.entry));
    if (!choice.isAll) return getPatterns(file, marked);
    const isWhole = !path.length && !search && !marked.length;
    return getPatterns(file, isWhole ? [] : [patternOfAll(path, search), ...marked.map((pattern) => `!${pattern}`)]);
  });
  const isGone = source.error?.code === "no-such-path";
  return html`${source.error && !isGone && html`<${Trouble} error=${source.error}>
    <button onClick=${() => setTries(tries + 1)}>Try again</button><//>`}
    <${Table} label=${`Files in ${path.at(-1) ?? file.name}`} source=${source} order=${order} onOrder=${onOrder} choice=${choice}
      columns=${COLUMNS.map((column) => ({ ...column, sorts: column.sorts && column.name !== "copies" }))}
      cells=${(item) => html`<${Cells} item=${{ ...item, file }} local=${local} group=${group} onOpen=${onOpen}/>`}>
      ${source.isLoading ? html`<p class="empty late" role="status">
          ${source.isFetching ? "Fetching the list…" : "Reading the list…"}</p>`
        : isGone ? html`<${Empty} title=${`The current version of ${file.name} has no such folder`}/>`
        : !source.total && !source.error && html`<${Empty} title=${search ? "No file has this name" : "This folder is empty"}/>`}<//>
    <${Bar} choice=${choice} onGet=${getChosen}>
      ${source.total > 0 && html`<span>${search ? `${source.total.toLocaleString("en")} found.` : counted(source.total, "item")}</span>`}
      ${now.tone && html`<span class=${`state ${now.tone}`}><${Name}>${file.name}<//>: ${now.text}</span>`}<//>`;
}
