// Loads what the page shows, and keeps it current. Every list that the broker returns in pages is loaded here.

import { useEffect, useLayoutEffect, useState } from "./vendor/hooks.js";
import { Age } from "./age.js";
import { afterChanges, ask, brokerTime, pause } from "./api.js";
import { count } from "./format.js";
import { html, Sentence } from "./markup.js";
import { Missing } from "./shards.js";

const REFRESH_MS = 2000;
const OLD_MS = 5000; // an older value shows its age
const PAUSE_FACTOR = 30; // together with the stream of updates, refreshes take at most a twentieth of the broker's time
// With 10,000 offline sessions of one queued message each, `serve` used 0.3% of a core without a dashboard, 2.2% with
// the overview open, and 2.9% with a search that reads all sessions. This is the CPU time in /proc/PID/stat over 15 to
// 60 seconds, with SQLite and one tab of Chromium, on two busy cores of an AMD EPYC.
const WORK_MS_MAX = 400; // a request does bounded work, so a slower request has waited for an outage
const REQUEST_ROWS_MAX = 100;
const SCAN_ROWS_MAX = 1000; // the most that the broker returns
const SORTED_MAX = 5000; // sorting happens in the browser, which must first load the rows

/** The operations that return a list.
    id: The field that identifies a row.
    rows: Returns the rows of a result.
    after, next: The argument and the field of the result that continue the list, if they have other names.
    isScan: A search may have to read millions of records. So it stops after one request, and each
      `showMore` doubles its requests. Each request returns the best rows of its records, which the caller sorts. */
const LISTS = {
  sessions: { id: "client_id", rows: (page) => page.sessions },
  groups: { id: "name", rows: (page) => page.groups },
  retained: { id: "topic", rows: (page) => page.retained },
  delayed: { id: "number", rows: (page) => page.delayed },
  commands: { id: "id", rows: (page) => page.commands, isScan: true },
  silent: { id: "source", rows: (page) => page.silent },
  users: { id: "user", rows: (page) => page.users },
  outbox_dead_letters: { id: "id", rows: (page) => page.dead_letters },
  events: { id: "number", rows: (page) => page.events.toReversed(), after: "before", next: "earlier" },
};

const refreshers = new Set(); // those that make requests; each gets an equal part of that time

/** Call `load` at once, and again and again while the tab is visible. The longer the broker works on it,
    the longer is the pause. A change that the page makes ends the pause.
    load: Returns the value. It must make its requests with its argument, which works like `ask`.
    inputs: When one of these changes, `load` is called at once, and a result for the old inputs is ignored.
    Returns { value, loadedAt, pauseMs, failure, reload }. The last value stays through a failure. */
export function useCurrent(load, inputs) {
  const [state, setState] = useState({});
  const [reloads, setReloads] = useState(0);
  const reload = () => setReloads((times) => times + 1);
  useEffect(() => afterChanges(reload), []);
  useEffect(() => {
    let isWanted = true;
    let workMs;
    const timedAsk = async (name, given) => {
      if (!isWanted) throw new Error("cancelled");
      const begun = performance.now();
      let ownMs; // without this figure from the broker, the round trip counts
      return ask(name, given, { onWork: (ms) => { ownMs = ms; } })
        .finally(() => { workMs += Math.min(ownMs ?? performance.now() - begun, WORK_MS_MAX); });
    };
    const refresh = async () => {
      while (isWanted) {
        workMs = 0;
        refreshers.add(refresh);
        const outcome = await load(timedAsk).then(
          (value) => ({ value, loadedAt: brokerTime(), failure: "" }),
          (error) => ({ failure: error.message }),
        );
        if (workMs === 0) refreshers.delete(refresh);
        const pauseMs = Math.max(REFRESH_MS, PAUSE_FACTOR * refreshers.size * workMs);
        if (isWanted) setState((before) => ({ ...before, ...outcome, pauseMs }));
        await pause(pauseMs);
      }
    };
    setState((before) => ({ ...before, failure: "" }));
    refresh();
    return () => {
      refreshers.delete(refresh);
      isWanted = false;
    };
  }, [...inputs, reloads]);
  return { ...state, reload };
}

/** The age of a value of useCurrent that is old or refreshes slowly, with a button that refreshes it.
    current: The result of useCurrent. */
export function Freshness({ what, current: { loadedAt, pauseMs, reload }, now }) {
  const staleMs = pauseMs > OLD_MS ? -Infinity : OLD_MS; // a line that came and went would move what follows
  return html`<${Age} what=${what} at_ms=${loadedAt} now=${now} staleMs=${staleMs}><button class="plain" onClick=${reload}>Refresh</button><//>`;
}

/** Return the first `limit` rows of a list, whether more follow, the last result, and how many records a scan has read. */
export async function firstRows(ask, operation, query, limit, requestsMax = Infinity) {
  const { id, rows: rowsOf, after = "after", next = "next", isScan } = LISTS[operation];
  const rows = new Map(); // a row that moves between two requests is returned twice
  let page, requests = 0, searched = 0;
  do { // a search reads a bounded number of sessions, so a page may be short or empty
    const wanted = isScan ? Math.min(limit, SCAN_ROWS_MAX) : Math.min(limit - rows.size, REQUEST_ROWS_MAX);
    page = await ask(operation, { ...query, [after]: page?.[next], limit: wanted });
    for (const row of rowsOf(page)) rows.set(row[id], row);
    searched += page.searched ?? 0;
  } while (page[next] && (isScan || rows.size < limit) && ++requests < requestsMax);
  return { rows: [...rows.values()], isCut: Boolean(page[next]), page, searched };
}

/** Keep the first rows of a list current.
    operation: One of LISTS.
    query: The arguments of the operation.
    step: How many rows are shown at first, and added by each call of `showMore`.
    sorted, isSorted: See useSorting. While it sorts, all rows are loaded.
    loadedMin: How many rows are loaded at least.
    Returns `rows`, `page` (the last result), `reload`, and the other properties that `Listing` needs.
    `all` has the loaded rows, and `isWhole` says that the list has no others.
    A scan `isStopped` if it has read only `searched` records, and the others may have better rows. */
export function useList(operation, query, step, { sorted = (rows) => rows, isSorted = false, loadedMin = 0 } = {}) {
  const asked = JSON.stringify(query);
  const [more, setMore] = useState({});
  const shown = more.asked === asked ? more.shown : step;
  const { isScan } = LISTS[operation];
  const limit = isSorted ? SORTED_MAX : Math.max(isScan ? shown + 1 : shown, loadedMin); // only a further row shows that a scan has more
  const requestsMax = isScan ? 2 ** (shown / step - 1) : Infinity;
  const { value, ...current } = useCurrent(async (ask) => ({ asked, limit, ...await firstRows(ask, operation, query, limit, requestsMax) }), [asked, limit]);
  const { rows = [], isCut, searched, limit: loaded } = value?.asked === asked ? value : {};
  return {
    ...current,
    rows: sorted(rows, current.loadedAt).slice(0, shown),
    all: rows,
    isWhole: loaded === limit && !(isCut || current.failure || value.page.missing_shards),
    page: value?.page,
    isLoading: loaded !== limit && !current.failure,
    isPartlySorted: isSorted && loaded === limit && isCut,
    isStopped: isScan && isCut,
    searched,
    hasMore: rows.length > shown || (isCut && !isSorted),
    showMore: () => setMore({ asked, shown: shown + step }),
  };
}

/** The rows of a list, with the list's state around them.
    list: See useList.
    empty: What to show if the list has no rows.
    more: What to show if the list has more rows, instead of a button.
    children: The rows. */
export function Listing({ list, now, empty = "There are none yet.", more, children }) {
  const focused = document.activeElement; // a row that moves loses the focus
  useLayoutEffect(() => { if (document.activeElement === document.body) focused.focus({ preventScroll: true }); });
  const hasRows = list.rows.length > 0;
  const missing = list.page?.missing_shards;
  return html`
    <p role="status" class="warning"><${Sentence} text=${list.failure ?? ""} /></p>
    <${Missing} shards=${missing} />
    ${hasRows && html`<${Freshness} what="Rows" current=${list} now=${now} />`}
    ${hasRows && children}
    <p role="status" class="soft">${list.isLoading ? "Loading ..." : !hasRows && !list.failure && !missing && empty}</p>
    ${list.isPartlySorted && html`<p class="warning">Only the first ${count(SORTED_MAX)} are sorted. Narrow the search for the others.</p>`}
    ${more ?? (list.hasMore && html`<button class="plain" onClick=${list.showMore}>Show more</button>`)}`;
}
