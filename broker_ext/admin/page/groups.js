// Shared subscriptions.

import { count } from "./format.js";
import { html, Name } from "./markup.js";
import { Listing, useList } from "./paging.js";
import { useSorting } from "./table.js";

const PAGE = 20;

export function Groups({ now }) {
  const sorting = useSorting([
    { title: "Group", by: (one) => one.name },
    { title: "Members", by: (one) => one.members },
    { title: "Backlog", by: (one) => one.backlog, isNumber: true },
    { title: "In flight", by: (one) => one.under_way, isNumber: true },
    { title: "Unassigned", by: (one) => one.waiting, isNumber: true, hint: "Messages in memory that wait for a member to take them" },
    { title: "Lag (offsets)", by: (one) => one.lag, isNumber: true, hint: "Offsets behind the newest message, whether they match or not" },
  ]);
  const list = useList("groups", {}, PAGE, sorting);
  return (list.rows.length > 0 || list.page?.missing_shards) && html`
    <section aria-labelledby="groups">
      <h2 id="groups">Shared subscriptions</h2>
      <${Listing} list=${list} now=${now}>
        <table>
          ${sorting.head}
          <tbody>${list.rows.map((one) => html`
            <tr key=${one.name}>
              <th scope="row"><${Name} text=${one.name} /></th>
              <td><span class=${one.members > 0 ? "here" : "warning"}>${count(one.members)} online</span>, ${count(one.durable_members)} persistent</td>
              <td class="number" data-unit="queued">${count(one.backlog)}</td>
              <td class="number" data-unit="in flight">${count(one.under_way)}</td>
              <td class="number" data-unit="unassigned">${count(one.waiting)}</td>
              <td class="number" data-unit="offsets behind">${count(one.lag)}</td>
            </tr>`)}</tbody>
        </table>
      <//>
    </section>`;
}
