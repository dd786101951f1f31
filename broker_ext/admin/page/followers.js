// Backends that read the history from a position of their own.

import { count, duration } from "./format.js";
import { html } from "./markup.js";
import { ClientName } from "./problems.js";
import { useSorting } from "./table.js";

export function Followers({ followers = [], now }) {
  const { head, sorted } = useSorting([
    { title: "Follower", by: (one) => one.client_id },
    { title: "State", by: (one) => one.left_ms },
    { title: "Lag (offsets)", by: (one) => one.lag, isNumber: true, hint: "Offsets behind the newest message, whether they match or not" },
  ]);
  return followers.length > 0 && html`
    <section aria-labelledby="followers">
      <h2 id="followers">Followers</h2>
      <table>
        ${head}
        <tbody>${sorted(followers).map((one) => html`
          <tr key=${one.client_id}>
            <th scope="row"><${ClientName} id=${one.client_id} /></th>
            <td><span class=${one.left_ms ? "warning" : "here"}>${one.left_ms ? `offline for ${duration(now - one.left_ms)}` : "online"}</span></td>
            <td class="number" data-unit="offsets behind">${count(one.lag)}</td>
          </tr>`)}</tbody>
      </table>
    </section>`;
}
