// A table of any length. Only the rows in sight are in the document. Also which of its rows are chosen.
//
// A source is {total, at(index), load(first, end)}. `at` returns an item with a `key`, or nothing while that is not loaded.
// `load` returns the items of a range, when they have come.

import { html, useEffect, useLayoutEffect, useRef, useState } from "/preact.js";
import { Icon, counted, say } from "/parts.js";

const ROW_PX = 36; // as in style.css
const SPARE_ROWS = 8; // above and below those in sight
const HEIGHT_PX_MAX = 8_000_000; // browsers cut off what is much higher; a longer list scrolls faster
const LOAD_DELAY_MS = 40; // rows that only fly past are not loaded
export const MARKED_MAX = 500; // rows of a folder that are chosen one by one, because each is a pattern for the peer

export const sourceOf = (items) =>
  ({ total: items.length, at: (index) => items[index], load: async (first, end) => items.slice(first, end) });

/** The chosen rows: those in `marked`, or with `isAll` all except those. So choosing all of a folder loads nothing. */
export function useChoice(source, markedMax) {
  const nothing = { isAll: false, marked: new Map() };
  const [{ isAll, marked }, setState] = useState(nothing), anchor = useRef(null);
  const has = (item) => isAll !== marked.has(item.key);
  const refuse = () => say(`Choose at most ${counted(markedMax, "row")} one by one. The box above the list chooses all.`);
  const toggle = async (index, isRange) => {
    const other = isRange ? anchor.current ?? index : index, [first, end] = [Math.min(index, other), Math.max(index, other) + 1];
    const isMarked = !marked.has(source.at(index).key);
    if (end - first > markedMax) return refuse();
    anchor.current = index;
    const items = first + 1 === end ? [source.at(index)] : await source.load(first, end);
    setState((before) => {
      const after = new Map(before.marked);
      items.forEach((item) => (isMarked ? after.set(item.key, item) : after.delete(item.key)));
      if (after.size <= markedMax) return { ...before, marked: after };
      refuse();
      return before;
    });
  };
  const count = isAll ? Math.max(0, source.total - marked.size) : marked.size;
  return { isAll, marked, count, has, toggle, clear: () => setState(nothing), chooseAll: () => setState({ ...nothing, isAll: true }) };
}

/** `columns` are {name, text, sorts}; `order` is {sort, descending}. `cells(item)` returns the cells of a row after its checkbox,
 * and in them the element `.name` takes the focus. Without `choice` there are no checkboxes. */
export function Table({ label, source, columns, order, onOrder, choice, cells, children }) {
  const box = useRef(), wanted = useRef(null); // the row that gets the focus once it is there
  const [{ top, height }, setView] = useState({ top: 0, height: innerHeight });
  const measure = () => box.current && setView({ top: box.current.scrollTop, height: box.current.clientHeight - ROW_PX });
  useEffect(() => {
    const observer = new ResizeObserver(measure);
    observer.observe(box.current);
    return () => observer.disconnect();
  }, []);

  const fullPx = source.total * ROW_PX, shownPx = Math.min(fullPx, HEIGHT_PX_MAX);
  const scale = fullPx > shownPx ? (fullPx - height) / (shownPx - height) : 1;
  const scrolled = Math.max(0, Math.min(top, shownPx - height));
  const first = Math.max(0, Math.floor(scrolled * scale / ROW_PX) - SPARE_ROWS);
  const end = Math.min(source.total, Math.ceil((scrolled * scale + height) / ROW_PX) + SPARE_ROWS);
  const abovePx = Math.max(0, first * ROW_PX - scrolled * (scale - 1)), belowPx = shownPx - abovePx - (end - first) * ROW_PX;
  useEffect(() => {
    const timer = setTimeout(() => source.load(first, end), LOAD_DELAY_MS);
    return () => clearTimeout(timer);
  }, [source, first, end]);
  useLayoutEffect(() => {
    const name = wanted.current !== null && box.current.querySelector(`[aria-rowindex="${wanted.current + 2}"] .name`);
    if (!name) return;
    name.focus({ preventScroll: true });
    wanted.current = null;
  });

  const goTo = (index) => {
    wanted.current = Math.max(0, Math.min(index, source.total - 1));
    const rowPx = wanted.current * ROW_PX;
    box.current.scrollTop = Math.min(rowPx, Math.max(scrolled * scale, rowPx + ROW_PX - height)) / scale;
    measure();
  };
  const press = (event) => {
    const row = event.target.closest("tbody tr"), index = wanted.current ?? (row ? row.getAttribute("aria-rowindex") - 2 : -1);
    const page = Math.floor(height / ROW_PX);
    const next = { ArrowDown: index + 1, ArrowUp: index - 1, PageDown: index + page, PageUp: index - page, Home: 0,
      End: Infinity }[event.key];
    if (next !== undefined) goTo(next);
    else if (choice && event.key === " " && event.target.matches(".name") && source.at(index)) choice.toggle(index, event.shiftKey);
    else if (choice && event.key === "a" && (event.ctrlKey || event.metaKey)) choice.chooseAll();
    else if (choice && event.key === "Escape") choice.clear();
    else return;
    event.preventDefault();
  };

  const span = columns.length + (choice ? 1 : 0);
  const gap = (key, px) => px > 0 && html`<tr key=${key} class="gap" aria-hidden="true" style=${{ height: `${px}px` }}></tr>`;
  const row = (index) => {
    const item = source.at(index), isChosen = Boolean(item && choice?.has(item));
    if (!item) return html`<tr key=${index} aria-rowindex=${index + 2}><td class="quiet" colspan=${span}>
      <span class="late">Loading…</span></td></tr>`;
    return html`<tr key=${item.key} aria-rowindex=${index + 2} class=${isChosen ? "chosen" : ""}>
      ${choice && html`<td class="check"><input type="checkbox" aria-label=${`Choose ${item.name}`} checked=${isChosen}
        onClick=${(event) => choice.toggle(index, event.shiftKey)}/></td>`}${cells(item)}</tr>`;
  };
  const rows = Array.from({ length: end - first }, (_, offset) => row(first + offset));
  return html`<div class="scroller" ref=${box} onScroll=${measure} onKeyDown=${press}>
    ${source.total > 0 && html`<table class="list files" aria-label=${label} aria-rowcount=${source.total + 1}>
      <thead><tr aria-rowindex="1">${choice && html`<td class="check"><input type="checkbox" aria-label="Choose all"
          checked=${choice.count === source.total} indeterminate=${choice.count > 0 && choice.count < source.total}
          onClick=${choice.count ? choice.clear : choice.chooseAll}/></td>`}
        ${columns.map((column) => html`<${Heading} ...${column} order=${order} onOrder=${onOrder}/>`)}</tr></thead>
      <tbody>${[gap("/above", abovePx), ...rows, gap("/below", belowPx)]}</tbody></table>`}
    ${children}</div>`;
}

function Heading({ name, text, sorts, isUnseen, order, onOrder }) {
  if (!sorts || !order) return html`<th scope="col" class=${`column-${name}`}><span class=${isUnseen ? "unseen" : ""}>${text}</span></th>`;
  const isSorted = order.sort === name, descending = isSorted ? !order.descending : name === "modified" || name === "size";
  return html`<th scope="col" class=${`column-${name}`} aria-sort=${isSorted ? (order.descending ? "descending" : "ascending") : null}>
    <button onClick=${() => onOrder({ sort: name, descending })}>${text}
      ${isSorted && html`<${Icon} name=${order.descending ? "down" : "up"}/>`}</button></th>`;
}
