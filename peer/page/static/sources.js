// Where the rows of a table come from: the shares of a group, a shared folder, or a search in all folders. See table.js.
//
// An item is {key, name, kind, size, modified, file, entry, where, mark}. `file` is the share, and `entry` is null for the share
// itself. `where` lists the folders above it, if they are worth showing. `mark` says what this computer has of an entry.

import { useEffect, useMemo, useRef, useState } from "/preact.js";
import { act, limited } from "/peer.js";
import { pinned } from "/place.js";

const PAGE_ROWS = 100;
const PAGES_MAX = 30; // that are remembered
const SEARCHES_MAX = 2; // folders that are searched at once
const FOLDERS_PER_SEARCH = 50; // each may need its list of files from another computer
const FOUND_PER_FOLDER = 100;

export const itemOfShare = (file) => ({
  key: file.name, name: file.name, kind: file.kind, size: file.size_bytes, modified: file.shared_at, file, entry: null, where: [],
});

/** `skipped` folders at the beginning of its path are not shown. */
function itemsOfListing(file, { entries, marks }, skipped) {
  return entries.map((entry, index) => {
    const path = [file.name, ...entry.path.split("/")];
    const modified = Date.parse(entry.modified_at) > 0 ? entry.modified_at : "";
    return { key: path.join("/"), name: path.at(-1), kind: entry.kind, size: entry.size_bytes, modified, file, entry,
      where: path.slice(skipped, -1), mark: marks[index] };
  });
}

const collator = new Intl.Collator(undefined, { numeric: true });
const COMPARISONS = {
  name: (one, other) => collator.compare(one.name, other.name),
  modified: (one, other) => (one.modified > other.modified) - (one.modified < other.modified),
  size: (one, other) => one.size - other.size,
  copies: (one, other) => (one.file.copies?.all ?? 0) - (other.file.copies?.all ?? 0),
};
export const sorted = (items, { sort, descending }) => [...items].sort((one, other) =>
  (other.kind === "folder") - (one.kind === "folder")
    || (descending ? -1 : 1) * (COMPARISONS[sort](one, other) || COMPARISONS.name(one, other)));

const inTurnOfSearch = limited(SEARCHES_MAX);

/** The source of a folder in a share, with `error`, `isLoading` and `isFetching`. When `revision` or the version changes, it is read
 * again, and shows the old rows meanwhile. Each question has its own `reading`, so a late answer cannot reach a newer one. */
export function useFolder(file, path, search, order, revision) {
  const [answers, setAnswers] = useState(0), latest = useRef(null);
  const question = { shared: pinned(file, path.join("/")), search, recursive: Boolean(search), ...order };
  const rows = JSON.stringify([path, search, order]);
  const reading = useMemo(() => {
    const before = latest.current?.rows === rows ? latest.current : null;
    return { rows, asked: new Map(), pages: new Map(before?.pages), total: before?.total, error: null, stop: new AbortController() };
  }, [question.shared, file.manifest_id, rows, revision]);
  latest.current = reading;
  useEffect(() => () => reading.stop.abort(), [reading]);

  const onFetching = () => {
    reading.isFetching = true;
    setAnswers((count) => count + 1);
  };
  const read = async (page) => {
    const { signal } = reading.stop;
    try {
      const listing = await act("page.browse", { ...question, offset: page * PAGE_ROWS, limit: PAGE_ROWS }, { signal, onFetching });
      reading.total = listing.total;
      reading.pages.delete(page);
      reading.pages.set(page, itemsOfListing(file, listing, path.length + 1));
      for (const old of [...reading.pages.keys()].slice(0, -PAGES_MAX)) [reading.pages, reading.asked].forEach((each) => each.delete(old));
    } catch (error) {
      if (signal.aborted) return [];
      reading.error = error;
    }
    reading.isFetching = false;
    setAnswers((count) => count + 1);
    return reading.pages.get(page) ?? [];
  };
  const load = async (first, end) => {
    const firstPage = Math.floor(first / PAGE_ROWS), pages = [];
    for (let page = firstPage; page === firstPage || page * PAGE_ROWS < end; page += 1) {
      if (!reading.asked.has(page)) reading.asked.set(page, read(page));
      pages.push(reading.asked.get(page));
    }
    return (await Promise.all(pages)).flat().slice(first - firstPage * PAGE_ROWS, end - firstPage * PAGE_ROWS);
  };
  return useMemo(() => ({
    total: reading.error?.code === "no-such-path" ? 0 : reading.total ?? 0,
    at: (index) => reading.pages.get(Math.floor(index / PAGE_ROWS))?.[index % PAGE_ROWS],
    load, error: reading.error, isLoading: reading.total === undefined && !reading.error, isFetching: reading.isFetching,
  }), [reading, answers]);
}

/** Search inside `folders`, which are shares. Returns the `items` found so far; how many folders are `left` and `unasked`; the names
 * of those that `failed`; those with `more` than was returned; and `goOn`, which searches the next of the unasked ones.
 * `revisionOf(file)` changes when a folder must be searched again. */
export function useSearch(folders, search, canBeRead, revisionOf) {
  const [count, setCount] = useState(FOLDERS_PER_SEARCH), [answers, setAnswers] = useState(0);
  const results = useMemo(() => new Map(), [search]); // by the name of the share
  useEffect(() => () => results.forEach((result) => result.stop.abort()), [results]);
  const asked = search ? folders.slice(0, count) : [];
  useEffect(() => {
    for (const file of [...asked].reverse()) {
      const revision = `${file.manifest_id} ${canBeRead(file)} ${revisionOf(file)}`, before = results.get(file.name);
      if (before?.revision === revision) continue;
      before?.stop.abort();
      const result = { items: before?.items, total: before?.total, revision, stop: new AbortController() }, { signal } = result.stop;
      results.set(file.name, result);
      inTurnOfSearch(async () => {
        const question = { shared: pinned(file), search, recursive: true, limit: FOUND_PER_FOLDER };
        // It is not asked again, because a slow folder would hold up the others.
        const listing = canBeRead(file) && await act("page.browse", question, { signal, isOnce: true }).catch(() => null);
        if (signal.aborted) return;
        Object.assign(result, listing ? { items: itemsOfListing(file, listing, 0), total: listing.total } : { items: [], hasFailed: true });
        setAnswers((known) => known + 1);
      });
    }
  });
  const having = (test) => asked.filter((file) => test(results.get(file.name) ?? {})).map((file) => file.name);
  return {
    items: useMemo(() => asked.flatMap((file) => results.get(file.name)?.items ?? []), [results, answers, folders]),
    left: having((result) => !result.items).length,
    failed: having((result) => result.hasFailed),
    more: having((result) => result.total > FOUND_PER_FOLDER),
    unasked: search ? folders.length - asked.length : 0,
    goOn: () => setCount(count + FOLDERS_PER_SEARCH),
  };
}
