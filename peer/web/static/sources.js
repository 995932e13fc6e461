// Data sources for the file table: a group's shares, a paged folder listing, and a search across folders.
//
// A source yields items of the form {key, name, kind, size, modified, file, entry, where, mark}. `file` is
// the share, and `entry` is the entry inside it or null for the share itself. `where` lists the parent
// folders to display, and `mark` is the entry's local state.

import { useEffect, useMemo, useRef, useState } from "/preact.js";
import { callAction, createLimiter } from "/api.js";
import { versionRef } from "/routes.js";

const PAGE_ROWS = 100;
const PAGES_MAX = 30; // Cached pages per folder.
const SEARCHES_MAX = 2; // Concurrent folder searches.
const FOLDERS_PER_SEARCH = 50; // The batch size. Each folder may need its manifest from another device.
const FOUND_PER_FOLDER = 100;

export const itemOfShare = (file) => ({
  key: file.name,
  name: file.name,
  kind: file.kind,
  size: file.size_bytes,
  modified: file.shared_at,
  file,
  entry: null,
  where: [],
});

/** Convert a `ui.browse` result to items. `where` omits the first `hiddenLevels` folders of each path. */
function itemsOfListing(file, { entries, marks }, hiddenLevels) {
  return entries.map((entry, index) => {
    const path = [file.name, ...entry.path.split("/")];
    const modified = Date.parse(entry.modified_at) > 0 ? entry.modified_at : "";
    return {
      key: path.join("/"),
      name: path.at(-1),
      kind: entry.kind,
      size: entry.size_bytes,
      modified,
      file,
      entry,
      where: path.slice(hiddenLevels, -1),
      mark: marks[index],
    };
  });
}

const countCopies = ({ copies }) => (copies ? copies.all + copies.uncounted : 0);
const collator = new Intl.Collator(undefined, { numeric: true });
const COMPARISONS = {
  name: (a, b) => collator.compare(a.name, b.name),
  modified: (a, b) => (a.modified > b.modified) - (a.modified < b.modified),
  size: (a, b) => a.size - b.size,
  copies: (a, b) => countCopies(a.file) - countCopies(b.file),
};

/** Return the items in the given order, with folders first and the name as the tie-breaker. */
export const sortItems = (items, { sort, descending }) =>
  [...items].sort(
    (a, b) =>
      (b.kind === "folder") - (a.kind === "folder") ||
      (descending ? -1 : 1) * (COMPARISONS[sort](a, b) || COMPARISONS.name(a, b)),
  );

const runSearch = createLimiter(SEARCHES_MAX);

/**
 * Return a `Table` source for a folder in a share, with the extra fields `error`, `isLoading` and
 * `isFetching`.
 *
 * Pages are loaded on demand. When `revision` or the share's version changes, they are reloaded while the
 * old rows stay visible. Each query has its own cache object, so a late response cannot affect a newer
 * query.
 */
export function useFolder(file, path, search, order, revision) {
  const [responseCount, setResponseCount] = useState(0);
  const latest = useRef(null);
  const query = { shared: versionRef(file, path.join("/")), search, recursive: Boolean(search), ...order };
  const listingKey = JSON.stringify([path, search, order]);
  const cache = useMemo(() => {
    const before = latest.current?.listingKey === listingKey ? latest.current : null;
    return {
      listingKey,
      requests: new Map(),
      pages: new Map(before?.pages),
      total: before?.total,
      error: null,
      stop: new AbortController(),
    };
  }, [query.shared, file.manifest_id, listingKey, revision]);
  latest.current = cache;
  useEffect(() => () => cache.stop.abort(), [cache]);

  const onFetching = () => {
    cache.isFetching = true;
    setResponseCount((count) => count + 1);
  };
  const read = async (page) => {
    const { signal } = cache.stop;
    try {
      const listing = await callAction(
        "ui.browse",
        { ...query, offset: page * PAGE_ROWS, limit: PAGE_ROWS },
        { signal, onFetching },
      );
      cache.total = listing.total;
      cache.pages.delete(page);
      cache.pages.set(page, itemsOfListing(file, listing, path.length + 1));
      // A Map keeps insertion order, so this evicts the pages that were loaded longest ago.
      for (const old of [...cache.pages.keys()].slice(0, -PAGES_MAX)) {
        cache.pages.delete(old);
        cache.requests.delete(old);
      }
    } catch (error) {
      if (signal.aborted) {
        return [];
      }
      cache.error = error;
    }
    cache.isFetching = false;
    setResponseCount((count) => count + 1);
    return cache.pages.get(page) ?? [];
  };
  const load = async (first, end) => {
    const firstPage = Math.floor(first / PAGE_ROWS);
    const pages = [];
    for (let page = firstPage; page === firstPage || page * PAGE_ROWS < end; page += 1) {
      if (!cache.requests.has(page)) {
        cache.requests.set(page, read(page));
      }
      pages.push(cache.requests.get(page));
    }
    return (await Promise.all(pages))
      .flat()
      .slice(first - firstPage * PAGE_ROWS, end - firstPage * PAGE_ROWS);
  };
  return useMemo(
    () => ({
      total: cache.error?.code === "no-such-path" ? 0 : (cache.total ?? 0),
      at: (index) => cache.pages.get(Math.floor(index / PAGE_ROWS))?.[index % PAGE_ROWS],
      load,
      error: cache.error,
      isLoading: cache.total === undefined && !cache.error,
      isFetching: cache.isFetching,
    }),
    [cache, responseCount],
  );
}

/**
 * Search inside the shared `folders`, in batches. A folder is searched again when `revisionOf(file)`
 * changes. The result has these fields:
 *
 *   items        The matches so far.
 *   pending      The number of folders that are being searched.
 *   unsearched   The number of folders beyond the current batch.
 *   failed       The names of the folders that could not be searched.
 *   truncated    The names of the folders with more matches than were returned.
 *   searchMore   A function that starts the next batch.
 */
export function useSearch(folders, search, canBeRead, revisionOf) {
  const [count, setCount] = useState(FOLDERS_PER_SEARCH);
  const [responseCount, setResponseCount] = useState(0);
  const results = useMemo(() => new Map(), [search]); // Keyed by share name.
  useEffect(
    () => () => {
      for (const result of results.values()) {
        result.stop.abort();
      }
    },
    [results],
  );
  const batch = search ? folders.slice(0, count) : [];
  useEffect(() => {
    // The limiter starts waiting tasks in LIFO order, so queue the first folder last.
    for (const file of [...batch].reverse()) {
      const revision = `${file.manifest_id} ${canBeRead(file)} ${revisionOf(file)}`;
      const before = results.get(file.name);
      if (before?.revision === revision) {
        continue;
      }
      before?.stop.abort();
      const result = { items: before?.items, total: before?.total, revision, stop: new AbortController() };
      const { signal } = result.stop;
      results.set(file.name, result);
      runSearch(async () => {
        const query = { shared: versionRef(file), search, recursive: true, limit: FOUND_PER_FOLDER };
        // Do not retry, because a slow folder would delay the others.
        const listing =
          canBeRead(file) &&
          (await callAction("ui.browse", query, { signal, isOnce: true }).catch(() => null));
        if (signal.aborted) {
          return;
        }
        Object.assign(
          result,
          listing
            ? { items: itemsOfListing(file, listing, 0), total: listing.total }
            : { items: [], hasFailed: true },
        );
        setResponseCount((previous) => previous + 1);
      });
    }
  });
  const namesWhere = (test) =>
    batch.filter((file) => test(results.get(file.name) ?? {})).map((file) => file.name);
  return {
    items: useMemo(
      () => batch.flatMap((file) => results.get(file.name)?.items ?? []),
      [results, responseCount, folders],
    ),
    pending: namesWhere((result) => !result.items).length,
    failed: namesWhere((result) => result.hasFailed),
    truncated: namesWhere((result) => result.total > FOUND_PER_FOLDER),
    unsearched: search ? folders.length - batch.length : 0,
    searchMore: () => setCount(count + FOLDERS_PER_SEARCH),
  };
}
