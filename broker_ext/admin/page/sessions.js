// Sessions, the most urgent first: the server sorts and cuts.

import { html, useState } from "./vendor/preact.js";
import { Age } from "./age.js";
import { ask } from "./api.js";
import { size, duration, waiting } from "./format.js";

/** What the client would get if it reconnected now. */
function Outlook({ outlook, left_ms, near }) {
  if (!outlook) return "";
  if (!outlook.session_present) return html`<span class="loss" title=${outlook.text}>is reset</span>`;
  const verdict = { 200: "resumes", 409: "resumes unchecked", 410: "resumes after a gap" }[outlook.code];
  return html`<span class=${left_ms > 0 || near ? "loss" : "soft"} title=${outlook.text}>${verdict}${left_ms > 0 && ` for ${duration(left_ms)}`}${near && `, near ${near}`}</span>`;
}

const MOMENT_MS = 5000;
const CALM_MAX = 8;

/** Whether somebody should look at a session. */
const isUrgent = (one) => one.near_limit || one.loses_ms > 0 || one.now?.session_present === false;

function Row({ one, now }) {
  // messages that were just sent to an online client are no backlog
  const waits = one.waits > 0 && (!one.connected || now - one.oldest_ms > MOMENT_MS);
  return html`
    <tr>
      <th scope="row"><a href="#session/${encodeURIComponent(one.client_id)}">${one.client_id}</a></th>
      <td class=${one.connected ? "here" : ""}>${one.connected ? "connected" : `offline ${duration(now - one.since_ms)}`}</td>
      <td class="number" data-name="waits">${waits ? waiting(one.waits) : ""}</td>
      <td class="number" data-name="oldest">${waits ? duration(now - one.oldest_ms) : ""}</td>
      <td class="number" data-name="holds">${one.holds ? size(one.holds) : ""}</td>
      <td data-name="now"><${Outlook} outlook=${one.now} near=${one.near_limit} left_ms=${one.loses_ms && one.loses_ms - now} /></td>
    </tr>`;
}

export function Sessions({ first, at_ms, now }) {
  const [more, setMore] = useState(null);
  const next = more?.at(-1)?.next ?? first.next;
  const known = new Set(first.sessions.map((one) => one.client_id));
  const others = (more ?? []).flatMap((page) => page.sessions).filter((one) => !known.has(one.client_id));
  const rows = more ? [...first.sessions, ...others] : first.sessions.filter((one, i) => i < CALM_MAX || isUrgent(one));
  const showMore = async () => setMore(more ? [...more, { ...await ask("sessions", { after: next, limit: 50 }), at_ms: now }] : []);
  const find = (event) => {
    event.preventDefault();
    const id = event.target.elements.id.value;
    if (id) location.hash = `session/${encodeURIComponent(id)}`;
  };
  return html`
    <section aria-labelledby="sessions">
      <div class="head">
        <h2 id="sessions">Sessions</h2>
        <form role="search" onSubmit=${find}><input name="id" type="search" placeholder="Client id" aria-label="Client id" /></form>
      </div>
      <${Age} what="Sessions" at_ms=${at_ms} now=${now} />
      ${rows.length === 0 ? html`<p class="soft">There are none yet.</p>` : html`
      <table>
        <thead><tr>
          <th scope="col">Client</th><th scope="col">State</th><th scope="col" class="number">Backlog</th>
          <th scope="col" class="number">Oldest</th><th scope="col" class="number">Size</th><th scope="col">On reconnect</th>
        </tr></thead>
        <tbody>${rows.map((one) => html`<${Row} key=${one.client_id} one=${one} now=${at_ms} />`)}</tbody>
      </table>`}
      ${more?.length > 0 && html`<${Age} what="Added rows" at_ms=${more[0].at_ms} now=${now} />`}
      ${(next || rows.length < first.sessions.length) && html`<button class="plain" onClick=${showMore}>Show more</button>`}
    </section>`;
}
