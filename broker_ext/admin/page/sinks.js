// Webhooks, bridges and the queues of plugins.

import { html } from "./vendor/preact.js";
import { Age } from "./age.js";
import { count, duration } from "./format.js";

export function Sinks({ queues, at_ms, now }) {
  const shown = queues.filter((one) => one.destination || one.backlog);
  return shown.length > 0 && html`
    <section aria-labelledby="sinks">
      <h2 id="sinks">Webhooks and bridges</h2>
      <${Age} what="Backlogs" at_ms=${at_ms} now=${now} />
      <table>
        <thead><tr><th scope="col">Name</th><th scope="col">Destination</th><th scope="col" class="number">Backlog</th><th scope="col">State</th></tr></thead>
        <tbody>${shown.map((one) => html`
          <tr key=${one.kind + one.queue}>
            <th scope="row">${one.queue}</th>
            <td class="soft">${one.destination}</td>
            <td class="number" data-unit="queued">${count(one.backlog)}</td>
            <td class=${one.trouble ? "loss" : "here"}>${one.trouble ? `failing for ${duration(now - one.trouble_since_ms)}: ${one.trouble}` : one.destination && "ok"}</td>
          </tr>`)}</tbody>
      </table>
    </section>`;
}
