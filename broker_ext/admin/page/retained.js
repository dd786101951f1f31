// Retained messages, by topic filter.

import { useState } from "./vendor/hooks.js";
import { Action } from "./action.js";
import { change } from "./api.js";
import { count, duration, size } from "./format.js";
import { html, Name } from "./markup.js";
import { Listing, useList } from "./paging.js";
import { Payload } from "./payload.js";
import { Search } from "./search.js";
import { useSorting } from "./table.js";

const PAGE = 10;

export const deleting = ({ topic, payload_bytes }) => ({
  title: html`Delete the retained message of <bdi>${topic}</bdi>?`,
  loss: `Its payload of ${size(payload_bytes)} will be lost, and new subscribers will not receive it.`,
});

/** total: The number of retained messages in the broker, if it is known. */
export function Retained({ total, now }) {
  const [filter, setFilter] = useState("");
  const sorting = useSorting([
    { title: "Topic", by: (one) => one.topic },
    { title: "QoS", by: (one) => one.qos },
    { title: "Size", by: (one) => one.payload_bytes, isNumber: true },
    { title: "From", by: (one) => one.origin },
    { title: "Expires", by: (one) => one.expires_ms || Number.MAX_SAFE_INTEGER },
    {},
  ]);
  const list = useList("retained", filter ? { topic_filter: filter } : {}, PAGE, sorting);
  return html`
    <section aria-labelledby="retained">
      <div class="head">
        <h2 id="retained">Retained messages <span class="soft">${total > 0 && count(total)}</span></h2>
        <${Search} onSearch=${(typed) => setFilter(typed.filter)}>
          <input name="filter" type="search" placeholder="Topic filter" aria-label="Topic filter" />
        <//>
      </div>
      <${Listing} list=${list} now=${now} empty=${filter ? `No retained message matches ${filter}.` : "There are none."}>
        <table>
          ${sorting.head}
          <tbody>${list.rows.map((one) => html`
            <tr key=${one.topic}>
              <th scope="row"><${Name} text=${one.topic} /></th>
              <td data-label="QoS">${one.qos}</td>
              <td class="number">${size(one.payload_bytes)}</td>
              <td data-label="from"><${Name} text=${one.origin || "the broker"} /></td>
              <td class="short" data-label="expires">${one.expires_ms > 0 ? `in ${duration(one.expires_ms - now)}` : "never"}</td>
              <td class="actions">
                <${Payload} operation="retained_show" requests=${[{ topic: one.topic }]} />
                <${Action} run=${() => change("retained_delete", { topic: one.topic })} question=${deleting(one)}>Delete<//>
              </td>
            </tr>`)}</tbody>
        </table>
      <//>
    </section>`;
}
