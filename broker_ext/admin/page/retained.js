// Retained messages, by topic filter.

import { html, useState } from "./vendor/preact.js";
import { Action } from "./action.js";
import { ask } from "./api.js";
import { count, duration, size } from "./format.js";
import { usePages } from "./paging.js";

const PAGE = 8;

/** total: The number of retained messages in the broker. */
export function Retained({ total, now }) {
  const [filter, setFilter] = useState("#");
  const { rows, next, failure, loadedAt, loadMore, reload } = usePages("retained", { topic_filter: filter }, PAGE, filter === "#" && total);
  const search = (event) => {
    event.preventDefault();
    const typed = event.target.elements.filter.value || "#";
    if (typed === filter) reload(); else setFilter(typed);
  };
  return html`
    <section aria-labelledby="retained">
      <div class="head">
        <h2 id="retained">Retained messages <span class="soft">${count(total)}</span></h2>
        <form role="search" onSubmit=${search}><input name="filter" type="search" placeholder="Topic filter" aria-label="Topic filter" /></form>
      </div>
      ${failure && html`<p role="status">${failure}</p>`}
      ${loadedAt && rows.length === 0 && html`<p class="soft">No retained message matches ${filter}.</p>`}
      ${rows.length > 0 && html`
        <table>
          <thead><tr>
            <th scope="col">Topic</th><th scope="col">QoS</th><th scope="col">Size</th>
            <th scope="col">From</th><th scope="col">Expires</th><td></td>
          </tr></thead>
          <tbody>${rows.map((one) => html`
            <tr key=${one.topic}>
              <th scope="row">${one.topic}</th>
              <td data-label="QoS">${one.qos}</td>
              <td>${size(one.payload_bytes)}</td>
              <td data-label="from">${one.origin || "the broker"}</td>
              <td data-label="expires">${one.expires_ms > 0 ? `in ${duration(one.expires_ms - now)}` : "never"}</td>
              <td class="actions"><${Action} run=${() => ask("retained_delete", { topic: one.topic }).then(reload)} sure="Confirm delete">Delete<//></td>
            </tr>`)}</tbody>
        </table>`}
      ${next && html`<button class="plain" onClick=${loadMore}>Show more topics</button>`}
    </section>`;
}
