// Sessions, the most urgent first. The broker sorts, searches and pages them.

import { html, useEffect, useState } from "./vendor/preact.js";
import { Age } from "./age.js";
import { count, duration, size } from "./format.js";
import { usePages } from "./paging.js";
import { ClientLink, PROBLEMS } from "./problems.js";

const MOMENT_MS = 5000;
const CALM_MAX = 8;
const PAGE = 50;
const TYPING_MS = 300; // the search begins after this pause
const NO_SEARCH = { search: "", user: "", state: "" };

/** What the client would get if it reconnected now. */
function Outlook({ outlook, left_ms, near }) {
  if (!outlook) return html`<span class="soft">clean session</span>`;
  if (!outlook.session_present) return html`<span class="loss" title=${outlook.text}>is reset</span>`;
  const verdict = { 200: "resumes", 409: "resumes unchecked", 410: "resumes after a gap" }[outlook.code];
  return html`<span class=${left_ms > 0 || near ? "loss" : "soft"} title=${outlook.text}>${verdict}${left_ms > 0 && ` for ${duration(left_ms)}`}${near && `, near ${near}`}</span>`;
}

const isAtRisk = (one) => Boolean(one.near_limit || one.loses_ms > 0 || one.now?.session_present === false);

/** The problems of a client. Beside them, the outlook is shown only if it is bad too. */
function SessionStatus({ one, now }) {
  const problems = one.problems.map((problem, i) => html`${i > 0 && ", "}<span class="warning" title=${problem.text}>${PROBLEMS[problem.kind].label}</span>`);
  if (problems.length > 0 && !isAtRisk(one)) return problems;
  return html`${problems}${problems.length > 0 && "; "}<${Outlook} outlook=${one.now} near=${one.near_limit} left_ms=${one.loses_ms && one.loses_ms - now} />`;
}

function Row({ one, now }) {
  // messages that were just sent to an online client are no backlog
  const hasBacklog = one.waits > 0 && (!one.connected || now - one.oldest_ms > MOMENT_MS);
  return html`
    <tr>
      <th scope="row"><${ClientLink} id=${one.client_id} /></th>
      <td class="short ${!one.connected ? "" : one.problems.length > 0 ? "warning" : "here"}">${one.connected ? "online" : `offline ${duration(now - one.since_ms)}`}</td>
      <td class="soft">${one.address}</td>
      <td class="number" data-unit="queued">${hasBacklog ? count(one.waits) : ""}</td>
      <td class="number" data-label="oldest">${hasBacklog && one.oldest_ms ? duration(now - one.oldest_ms) : ""}</td>
      <td class="number">${hasBacklog && one.holds ? size(one.holds) : ""}</td>
      <td data-name="now"><${SessionStatus} one=${one} now=${now} /></td>
    </tr>`;
}

function Counts({ online, clean, offline, counted_ms, now }) {
  return html`
    <p class="counts">
      <span><strong>${count(online)}</strong> online${clean > 0 && html` <span class="soft">(${count(clean)} clean)</span>`}</span>
      <span>${!counted_ms && "at least "}<strong>${count(offline)}</strong> offline</span>
    </p>
    ${counted_ms > 0 && html`<${Age} what="Offline sessions" at_ms=${counted_ms} now=${now} />`}`;
}

/** onSearch: Gets the arguments of the operation `sessions`, or null when the form is empty. */
function Search({ onSearch }) {
  const [typed, setTyped] = useState(NO_SEARCH);
  const send = () => {
    const { search, user, state } = typed;
    onSearch(search || user || state ? { search, user: user || null, state: state || null } : null);
  };
  useEffect(() => {
    const timer = setTimeout(send, TYPING_MS);
    return () => clearTimeout(timer);
  }, [typed]);
  const change = ({ target: { name, value } }) => setTyped((before) => ({ ...before, [name]: value }));
  return html`
    <form role="search" class="ask" onInput=${change} onChange=${change} onSubmit=${(event) => event.preventDefault()}>
      <input name="search" type="search" placeholder="Part of a client id" aria-label="Part of a client id" />
      <input name="user" type="search" placeholder="User" aria-label="User" size="10" />
      <select name="state" aria-label="State">
        <option value="">Any state</option><option value="online">Online</option><option value="offline">Offline</option>
      </select>
    </form>`;
}

/** first: The first page, which the stream of updates keeps current.
    at_ms: When the broker read that page. */
export function Sessions({ first, counts, at_ms, now }) {
  const [query, setQuery] = useState(null);
  const [isLong, setIsLong] = useState(false);
  const loaded = usePages("sessions", query ?? (isLong ? {} : null), PAGE);
  const live = query ? [] : first.sessions.filter((one, i) => isLong || i < CALM_MAX || isAtRisk(one));
  const rows = [...new Map([...live, ...loaded.rows, ...live].map((one) => [one.client_id, one])).values()];
  const hasMore = query || isLong ? loaded.next : first.next || rows.length < first.sessions.length;
  const isLoading = loaded.isLoading || (query && !loaded.loadedAt && !loaded.failure);
  return html`
    <section aria-labelledby="sessions">
      <div class="head">
        <h2 id="sessions">Sessions</h2>
        <${Search} onSearch=${setQuery} />
      </div>
      ${counts && html`<${Counts} ...${counts} now=${now} />`}
      ${!query && html`<${Age} what="Sessions" at_ms=${at_ms} now=${now} />`}
      ${rows.length > 0 && html`
        <table>
          <thead><tr>
            <th scope="col">Client</th><th scope="col">State</th><th scope="col">Address</th><th scope="col" class="number">Backlog</th>
            <th scope="col" class="number">Oldest</th><th scope="col" class="number">Size</th><th scope="col">Status</th>
          </tr></thead>
          <tbody>${rows.map((one) => html`<${Row} key=${one.client_id} one=${one} now=${at_ms} />`)}</tbody>
        </table>`}
      <p class="soft" role="status">${loaded.failure ?? (isLoading ? "Searching ..." : rows.length === 0 && (query
        ? html`No session matches. ${query.search && html`<a href="#session/${encodeURIComponent(query.search)}">Show the events of this client id</a>`}`
        : !first.next && "There are none yet."))}</p>
      ${loaded.loadedAt && html`<${Age} what=${query ? "Results" : "Added rows"} at_ms=${loaded.loadedAt} now=${Date.now()} />`}
      ${hasMore && !isLoading && html`<button class="plain" onClick=${query || isLong ? loaded.loadMore : () => setIsLong(true)}>Show more</button>`}
    </section>`;
}
