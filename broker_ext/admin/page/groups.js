// Shared subscriptions.

import { html } from "./vendor/preact.js";
import { count } from "./format.js";

export function Groups({ groups, next }) {
  return groups.length > 0 && html`
    <section aria-labelledby="groups">
      <h2 id="groups">Shared subscriptions</h2>
      <table>
        <thead><tr>
          <th scope="col">Group</th><th scope="col">Members</th><th scope="col" class="number">In flight</th>
          <th scope="col" class="number">Unassigned</th><th scope="col" class="number" title="Offsets behind the newest message, whether they match or not">Lag</th>
        </tr></thead>
        <tbody>${groups.map((one) => html`
          <tr key=${one.name}>
            <th scope="row">${one.name}</th>
            <td><span class=${one.members > 0 ? "here" : "warning"}>${count(one.members)} online</span>, ${count(one.durable_members)} persistent</td>
            <td class="number" data-unit="in flight">${count(one.under_way)}</td>
            <td class="number" data-unit="unassigned">${count(one.waiting)}</td>
            <td class="number" data-unit="behind">${count(one.lag)}</td>
          </tr>`)}</tbody>
      </table>
      ${next && html`<p class="soft"><code>amqtt-durable groups</code> lists the others.</p>`}
    </section>`;
}
