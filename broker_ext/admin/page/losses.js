// Lost backlogs, and dropped messages by reason.

import { html } from "./vendor/preact.js";
import { count, time } from "./format.js";

export const cause = ({ kind, code, reason }) => kind === reason ? kind : `${kind}: ${code || ""} ${reason}`;

export function Losses({ recent, dropped }) {
  const reasons = Object.entries(dropped).filter(([, messages]) => messages > 0);
  return (recent.length > 0 || reasons.length > 0) && html`
    <section aria-labelledby="losses">
      <h2 id="losses">Losses</h2>
      ${reasons.length > 0 && html`
        <p class="counts">
          <span class="soft">Dropped since the start</span>
          ${reasons.map(([reason, messages]) => html`<span><strong>${count(messages)}</strong> ${reason.replaceAll("_", " ")}</span>`)}
        </p>`}
      ${recent.length > 0 && html`
        <table>
          <thead><tr><th scope="col">Subscriber</th><th scope="col">When</th><th scope="col" class="number">Messages</th><th scope="col">Cause</th></tr></thead>
          <tbody>${recent.map((one) => html`
            <tr>
              <th scope="row">${one.client_id}</th>
              <td>${time(one.at_ms)}</td>
              <td class="number" data-unit="lost">${one.messages > 0 && count(one.messages)}</td>
              <td class="loss">${cause(one)}</td>
            </tr>`)}</tbody>
        </table>`}
    </section>`;
}
