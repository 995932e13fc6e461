// A virtualized table with row selection and keyboard navigation. Only the visible rows are in the DOM, so
// it can show any number of rows.
//
// Its data comes from a source {total, at(index), load(first, end)}. `at` returns an item with a `key`, or
// undefined if that row is not loaded. `load` resolves to the items from `first` up to but excluding `end`.

import { html, useEffect, useLayoutEffect, useRef, useState } from "/preact.js";
import { Icon, showToast } from "/components.js";
import { pluralize } from "/format.js";

const ROW_PX = 36; // Must match the row height in the stylesheet.
const TILE_PX = 192; // The height of a tile in the stylesheet.
const TILE_WIDTH_PX_MIN = 164;
const SPARE_PX = 288; // Rendered above and below the visible rows.
const HEIGHT_PX_MAX = 8_000_000; // Browsers limit element heights, so longer lists are scaled.
const LOAD_DELAY_MS = 40; // Rows that only scroll past are not loaded.

/** The limit on individually selected rows in a folder. Each becomes a pattern in the download request. */
export const MARKED_MAX = 500;

export const arraySource = (items) => ({
  total: items.length,
  at: (index) => items[index],
  load: async (first, end) => items.slice(first, end),
});

/**
 * Track the selected rows. They are the rows in `marked`, or with `isAll` every row except those, so that
 * selecting a whole folder loads nothing. `toggle(index, true)` extends from the last toggled row.
 */
export function useSelection(source, markedMax) {
  const nothing = { isAll: false, marked: new Map() };
  const [{ isAll, marked }, setState] = useState(nothing);
  const anchor = useRef(null);
  const has = (item) => isAll !== marked.has(item.key);
  const warnAboutLimit = () =>
    showToast(
      `You can select at most ${pluralize(markedMax, "row")} individually. Use the header checkbox to select all.`,
    );
  const toggle = async (index, isRange) => {
    const anchorIndex = isRange ? (anchor.current ?? index) : index;
    const [first, end] = [Math.min(index, anchorIndex), Math.max(index, anchorIndex) + 1];
    const isMarked = !marked.has(source.at(index).key);
    if (end - first > markedMax) {
      return warnAboutLimit();
    }
    anchor.current = index;
    const items = first + 1 === end ? [source.at(index)] : await source.load(first, end);
    setState((before) => {
      const after = new Map(before.marked);
      for (const item of items) {
        if (isMarked) {
          after.set(item.key, item);
        } else {
          after.delete(item.key);
        }
      }
      if (after.size <= markedMax) {
        return { ...before, marked: after };
      }
      warnAboutLimit();
      return before;
    });
  };
  const count = isAll ? Math.max(0, source.total - marked.size) : marked.size;
  return {
    isAll,
    marked,
    count,
    has,
    toggle,
    clear: () => setState(nothing),
    selectAll: () => setState({ ...nothing, isAll: true }),
  };
}

/**
 * `columns` are {name, text, sorts, isUnseen}, and `order` is {sort, descending}. `cells(item)` renders a
 * row's cells after the checkbox, and must include a focusable `.name` element. Without `selection` there
 * are no checkboxes. With `thumbnail(item)`, which renders one more cell, the rows are tiles in a grid.
 */
export function Table({ label, source, columns, order, onOrder, selection, cells, thumbnail, children }) {
  const scroller = useRef();
  const pendingFocus = useRef(null); // The index of the row to focus once it is rendered.
  const [{ top, width, height }, setView] = useState({ top: 0, width: innerWidth, height: innerHeight });
  const measure = () =>
    scroller.current &&
    setView({
      top: scroller.current.scrollTop,
      width: scroller.current.clientWidth,
      height: scroller.current.clientHeight - ROW_PX,
    });
  useEffect(() => {
    const observer = new ResizeObserver(measure);
    observer.observe(scroller.current);
    return () => observer.disconnect();
  }, []);

  // A line is one row of the list, or the tiles that are side by side in the grid.
  const linePx = thumbnail ? TILE_PX : ROW_PX;
  const perLine = thumbnail ? Math.max(1, Math.floor(width / TILE_WIDTH_PX_MIN)) : 1;
  const fullPx = Math.ceil(source.total / perLine) * linePx;
  const shownPx = Math.min(fullPx, HEIGHT_PX_MAX);
  // `scale` converts a scroll offset to an offset in the full list. It is 1 unless the height is capped.
  const scale = fullPx > shownPx ? (fullPx - height) / (shownPx - height) : 1;
  const scrolled = Math.max(0, Math.min(top, shownPx - height));
  const first = Math.max(0, Math.floor((scrolled * scale - SPARE_PX) / linePx)) * perLine;
  const end = Math.min(source.total, Math.ceil((scrolled * scale + height + SPARE_PX) / linePx) * perLine);
  const abovePx = Math.max(0, (first / perLine) * linePx - scrolled * (scale - 1));
  const belowPx = shownPx - abovePx - Math.ceil((end - first) / perLine) * linePx;
  useEffect(() => {
    const timer = setTimeout(() => source.load(first, end), LOAD_DELAY_MS);
    return () => clearTimeout(timer);
  }, [source, first, end]);
  useLayoutEffect(() => {
    // aria-rowindex is 1-based and counts the header row, so it is the item's index plus 2.
    const name =
      pendingFocus.current !== null &&
      scroller.current.querySelector(`[aria-rowindex="${pendingFocus.current + 2}"] .name`);
    if (!name) {
      return;
    }
    name.focus({ preventScroll: true });
    pendingFocus.current = null;
  });

  const goTo = (index) => {
    pendingFocus.current = Math.max(0, Math.min(index, source.total - 1));
    const rowPx = Math.floor(pendingFocus.current / perLine) * linePx;
    scroller.current.scrollTop = Math.min(rowPx, Math.max(scrolled * scale, rowPx + linePx - height)) / scale;
    measure();
  };
  const handleKey = (event) => {
    const row = event.target.closest("tbody tr");
    const index = pendingFocus.current ?? (row ? row.getAttribute("aria-rowindex") - 2 : -1);
    const page = Math.floor(height / linePx) * perLine;
    const next = {
      ...(thumbnail && { ArrowRight: index + 1, ArrowLeft: index - 1 }),
      ArrowDown: index < 0 ? 0 : index + perLine,
      ArrowUp: index - perLine,
      PageDown: index + page,
      PageUp: index - page,
      Home: 0,
      End: Infinity,
    }[event.key];
    if (next !== undefined) {
      goTo(next);
    } else if (selection && event.key === " " && event.target.matches(".name") && source.at(index)) {
      selection.toggle(index, event.shiftKey);
    } else if (selection && event.key === "a" && (event.ctrlKey || event.metaKey)) {
      selection.selectAll();
    } else if (selection && event.key === "Escape") {
      selection.clear();
    } else {
      return;
    }
    event.preventDefault();
  };

  const span = columns.length + (selection ? 1 : 0);
  const gap = (key, px) =>
    px > 0 && html`<tr key=${key} class="gap" aria-hidden="true" style=${{ height: `${px}px` }}></tr>`;
  const row = (index) => {
    const item = source.at(index);
    const isChosen = Boolean(item && selection?.has(item));
    if (!item) {
      return html`<tr key=${index} aria-rowindex=${index + 2}><td class="quiet" colspan=${span}>
      <span class="late">Loading…</span></td></tr>`;
    }
    return html`<tr key=${item.key} aria-rowindex=${index + 2} class=${isChosen ? "chosen" : ""}>
      ${
        selection &&
        html`<td class="check"><input type="checkbox" aria-label=${`Select ${item.name}`} checked=${isChosen}
        onClick=${(event) => selection.toggle(index, event.shiftKey)}/></td>`
      }${thumbnail?.(item)}${cells(item)}</tr>`;
  };
  const rows = Array.from({ length: end - first }, (_, offset) => row(first + offset));
  return html`<div class="scroller" ref=${scroller} onScroll=${measure} onKeyDown=${handleKey}>
    ${
      source.total > 0 &&
      html`<table class=${`list files ${thumbnail ? "grid" : ""}`} style=${{ "--tiles": perLine }} aria-label=${label} aria-rowcount=${source.total + 1}>
      <thead><tr aria-rowindex="1">${
        selection &&
        html`<td class="check"><input type="checkbox" aria-label="Select all"
          checked=${selection.count === source.total} indeterminate=${selection.count > 0 && selection.count < source.total}
          onClick=${selection.count ? selection.clear : selection.selectAll}/></td>`
      }
        ${columns.map((column) => html`<${Heading} ...${column} order=${order} onOrder=${onOrder}/>`)}</tr></thead>
      <tbody>${[gap("/above", abovePx), ...rows, gap("/below", belowPx)]}</tbody></table>`
    }
    ${children}</div>`;
}

function Heading({ name, text, sorts, isUnseen, order, onOrder }) {
  if (!sorts || !order) {
    return html`<th scope="col" class=${`column-${name}`}><span class=${isUnseen ? "unseen" : ""}>${text}</span></th>`;
  }
  const isSorted = order.sort === name;
  const descending = isSorted ? !order.descending : name === "modified" || name === "size";
  const direction = order.descending ? "descending" : "ascending";
  return html`<th scope="col" class=${`column-${name}`} aria-sort=${isSorted ? direction : null}>
    <button onClick=${() => onOrder({ sort: name, descending })}>${text}
      ${isSorted && html`<${Icon} name=${order.descending ? "down" : "up"}/>`}</button></th>`;
}
