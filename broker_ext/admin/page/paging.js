// A list that the broker returns in pages.

import { useEffect, useRef, useState } from "./vendor/preact.js";
import { ask } from "./api.js";
import { count } from "./format.js";
import { html } from "./markup.js";

const SORTED_MAX = 5000; // sorting happens in the browser, which must first load the rows

/** Load the first rows of an operation, again whenever its arguments or the limit change.
    operation: Its name is also the key of the rows in its result.
    query: The arguments of the operation, or null to load nothing.
    limit: How many rows are loaded at first, and by each call of `loadMore`.
    version: The rows are reloaded when this value changes.
    Returns { rows, next, page, isLoading, found, failure, loadedAt, loadMore, reload }.
    page is the last result, and found counts the rows while they load. */
export function usePages(operation, query, limit, version) {
  const [state, setState] = useState({ rows: [] });
  const current = useRef(0); // the results of an older request are ignored
  const load = async (rows, after, wanted) => {
    const request = ++current.current;
    setState((before) => ({ ...before, isLoading: true }));
    try {
      let page;
      do { // a search reads a bounded number of sessions, so a page may be short or empty
        page = await ask(operation, { ...query, after, limit: Math.min(wanted - rows.length, 100) });
        if (request !== current.current) return;
        rows = [...rows, ...page[operation]];
        after = page.next;
        setState((before) => ({ ...before, found: rows.length }));
      } while (after && rows.length < wanted);
      setState({ rows, next: after, page, loadedAt: Date.now() });
    } catch (error) {
      if (request === current.current) setState({ rows: [], failure: error.message });
    }
  };
  const reload = () => query && load([], "", Math.max(state.rows.length, limit));
  useEffect(() => {
    current.current++;
    setState(({ page }) => ({ rows: [], page }));
    if (query) load([], "", limit);
  }, [JSON.stringify(query), limit]);
  useEffect(() => { if (state.loadedAt && !state.isLoading) reload(); }, [version]);
  return { ...state, reload, loadMore: () => load(state.rows, state.next, state.rows.length + limit) };
}

/** Like usePages. While `sorting` (see useSorting) sorts, all rows are loaded, and shown page by page.
    Returns also `hasMore`, and a `note` for the case that there were too many to sort. */
export function useSortedPages(operation, query, limit, version, { isSorted, sorted }) {
  const pages = usePages(operation, query, isSorted ? SORTED_MAX : limit, version);
  const [shown, setShown] = useState(limit);
  if (!isSorted) return { ...pages, hasMore: Boolean(pages.next) };
  return {
    ...pages,
    rows: sorted(pages.rows).slice(0, shown),
    hasMore: shown < pages.rows.length,
    loadMore: () => setShown(shown + limit),
    note: pages.next && html`<p class="warning">Only the first ${count(SORTED_MAX)} are sorted. Narrow the search for the others.</p>`,
  };
}
