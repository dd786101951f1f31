// A list that the broker returns in pages.

import { useEffect, useRef, useState } from "./vendor/preact.js";
import { ask } from "./api.js";

/** Load the first rows of an operation, again whenever its arguments change.
    operation: Its name is also the key of the rows in its result.
    query: The arguments of the operation, or null to load nothing.
    limit: How many rows are loaded at first, and by each call of `loadMore`.
    version: The rows are reloaded when this value changes.
    Returns { rows, next, isLoading, failure, loadedAt, loadMore, reload }. */
export function usePages(operation, query, limit, version) {
  const [state, setState] = useState({ rows: [] });
  const current = useRef(0); // the results of an older request are ignored
  const load = async (rows, after, wanted) => {
    const request = ++current.current;
    setState((before) => ({ ...before, isLoading: true }));
    try {
      do { // a search reads a bounded number of sessions, so a page may be short or empty
        const page = await ask(operation, { ...query, after, limit: Math.min(wanted - rows.length, 100) });
        if (request !== current.current) return;
        rows = [...rows, ...page[operation]];
        after = page.next;
      } while (after && rows.length < wanted);
      setState({ rows, next: after, loadedAt: Date.now() });
    } catch (error) {
      if (request === current.current) setState({ rows: [], failure: error.message });
    }
  };
  const reload = () => query && load([], "", Math.max(state.rows.length, limit));
  useEffect(() => {
    current.current++;
    setState({ rows: [] });
    if (query) load([], "", limit);
  }, [JSON.stringify(query)]);
  useEffect(() => { if (state.loadedAt && !state.isLoading) reload(); }, [version]);
  return { ...state, reload, loadMore: () => load(state.rows, state.next, state.rows.length + limit) };
}
