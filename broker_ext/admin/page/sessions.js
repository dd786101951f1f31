// Sessions, the most urgent first. The broker searches and pages them.

import { useState } from "./vendor/hooks.js";
import { Age } from "./age.js";
import { count, duration, size } from "./format.js";
import { html, Name, plain } from "./markup.js";
import { Listing, useList } from "./paging.js";
import { ClientName, problemNames } from "./problems.js";
import { Search } from "./search.js";
import { endsWithConnection } from "./session.js";
import { useSorting } from "./table.js";

const MOMENT_MS = 5000;
const CALM_MAX = 8;
const PAGE = 50;
const URGENT_MAX = 20;

/** What the client would get if it reconnected now. */
function Outlook({ outlook, ends, isOnline, left_ms, near }) {
  if (!outlook) return html`<span class="soft">${isOnline ? "clean session" : "no session, commands wait"}</span>`;
  if (ends) return html`<span class="soft">ends with its connection</span>`;
  if (!outlook.session_present) return html`<span class="loss" title=${outlook.text}>${isOnline ? "was reset" : "is reset"}</span>`;
  const verdict = { 200: "resumes", 409: "resumes unchecked", 410: "resumes after a gap" }[outlook.code];
  return html`<span class=${left_ms > 0 || near ? "loss" : "soft"} title=${outlook.text}>${verdict}${left_ms > 0 && ` for ${duration(left_ms)}`}${near && `, near ${near}`}</span>`;
}

const isAtRisk = (one) => Boolean(one.near_limit || one.loses_ms > 0 || one.now?.session_present === false);

/** Show a client's problems. The resume forecast is added if there are no problems, or if the session is at risk. */
function SessionStatus({ one, now }) {
  const problems = one.problems.map((problem, i) => html`${i > 0 && ", "}<span class="warning" title=${plain(problem.text)}>${problemNames(problem.kind).label}</span>`);
  if (problems.length > 0 && !isAtRisk(one)) return problems;
  return html`${problems}${problems.length > 0 && "; "}<${Outlook} outlook=${one.now} ends=${endsWithConnection(one)} isOnline=${one.connected} near=${one.near_limit} left_ms=${one.loses_ms && one.loses_ms - now} />`;
}

/** Messages that were just sent to an online client do not count as a backlog. Those of a clean session have no age. */
const isBehind = (one, now) => one.waits > 0 && (!one.connected || !one.oldest_ms || now - one.oldest_ms > MOMENT_MS);

const columns = (hasUser) => [
  { title: "Client", by: (one) => one.client_id },
  hasUser && { title: "User", by: (one) => one.user },
  { title: "State", by: (one) => one.connected ? -Number.MAX_SAFE_INTEGER : -one.since_ms },
  { title: "Address", by: (one) => one.address },
  { title: "Backlog", by: (one, now) => isBehind(one, now) ? one.waits : 0, isNumber: true },
  { title: "Oldest", by: (one, now) => isBehind(one, now) && one.oldest_ms ? now - one.oldest_ms : 0, isNumber: true },
  { title: "Size", by: (one, now) => isBehind(one, now) ? one.holds ?? 0 : 0, isNumber: true },
  { title: "Status" },
];

function Row({ one, hasUser, now }) {
  const hasBacklog = isBehind(one, now);
  return html`
    <tr>
      <th scope="row"><${ClientName} id=${one.client_id} /></th>
      ${hasUser && html`<td><${Name} text=${one.user} /></td>`}
      <td class="short ${!one.connected ? "" : one.problems.length > 0 ? "warning" : "here"}">${one.connected ? "online" : `offline ${one.since_ms ? duration(now - one.since_ms) : ""}`}</td>
      <td class="soft short">${one.address}</td>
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

/** isLong: Whether more than the urgent sessions are listed. */
export function Sessions({ counts, now, isLong }) {
  const [{ search, user, state }, setTyped] = useState({});
  const isSearch = Boolean(search || user || state);
  const sorting = useSorting(columns(Boolean(user)));
  const isShort = !isLong && !isSearch && !sorting.isSorted;
  const query = isSearch ? { search, user_search: user, state: state || null } : {};
  const list = useList("sessions", query, isShort ? URGENT_MAX : PAGE, sorting);
  const rows = list.rows.filter((one, i) => !isShort || i < CALM_MAX || isAtRisk(one));
  const more = isShort ? (list.hasMore || rows.length < list.rows.length) && html`<a class="more" href="#sessions">All sessions</a>` : undefined;
  const noMatch = html`No session matches. ${search && html`<a href="#session/${encodeURIComponent(search)}">Show the events of this client id</a>`}`;
  return html`
    <section aria-labelledby="sessions">
      <div class="head">
        <h2 id="sessions">Sessions</h2>
        <${Search} onSearch=${setTyped}>
          <input name="search" type="search" placeholder="Part of a client id" aria-label="Part of a client id" />
          <input name="user" type="search" placeholder="Part of a user" aria-label="Part of a user name" size="12" />
          <select name="state" aria-label="State">
            <option value="">Any state</option><option value="online">Online</option><option value="offline">Offline</option>
          </select>
        <//>
      </div>
      ${counts && html`<${Counts} ...${counts} now=${now} />`}
      <${Listing} list=${list} now=${now} empty=${isSearch ? noMatch : undefined} more=${more}>
        <table>
          ${sorting.head}
          <tbody>${rows.map((one) => html`<${Row} key=${one.client_id} one=${one} hasUser=${Boolean(user)} now=${list.loadedAt} />`)}</tbody>
        </table>
      <//>
    </section>`;
}
