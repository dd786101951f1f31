// Delayed messages and silent sources.

import { useState } from "./vendor/hooks.js";
import { Action } from "./action.js";
import { change } from "./api.js";
import { count, duration, size, time } from "./format.js";
import { html, Name } from "./markup.js";
import { Listing, useList } from "./paging.js";
import { Payload } from "./payload.js";
import { Search } from "./search.js";
import { useSorting } from "./table.js";

const PAGE = 10;

const Topic = ({ topic }) => html`<${Name} text=${topic} href="#message/${encodeURIComponent(topic)}" />`;

export const pendingLoss = ({ topic, due_ms }) => html`The message to <bdi>${topic}</bdi>, which is due on ${time(due_ms)}, will not be published.`;

const deleting = (pending) => ({
  title: pending.key ? html`Delete the delayed message with the key <bdi>${pending.key}</bdi>?` : `Delete the delayed message number ${pending.number}?`,
  loss: pendingLoss(pending),
});

export const PendingPayload = ({ number, due_ms }) => html`<${Payload} operation="message_show" requests=${[{ delayed: number, due_ms }]} />`;

/** The key may have another message by now. */
async function cancel({ number, due_ms }) {
  const { cancelled } = await change("delayed_cancel", { number, due_ms });
  if (!cancelled) throw new Error("The message is no longer pending. It may have been published or replaced.");
}

/** total: The `messages` and `bytes` that are pending, if they are known. */
export function Delayed({ total, now }) {
  const [search, setSearch] = useState("");
  const sorting = useSorting([
    { title: "Topic", by: (one) => one.topic },
    { title: "Key", by: (one) => one.key },
    { title: "Due", by: (one) => one.due_ms },
    { title: "Size", by: (one) => one.payload_bytes, isNumber: true },
    {},
  ]);
  const list = useList("delayed", { search }, PAGE, sorting);
  return html`
    <section aria-labelledby="delayed">
      <div class="head">
        <h2 id="delayed">Delayed messages <span class="soft">${total?.messages > 0 && count(total.messages)}</span></h2>
        <${Search} onSearch=${(typed) => setSearch(typed.delayed_search)}>
          <input name="delayed_search" type="search" placeholder="Key or topic" aria-label="Key or topic" />
        <//>
      </div>
      <${Listing} list=${list} now=${now} empty=${search ? `No pending key or topic contains ${search}.` : "None is pending."}>
        <table>
          ${sorting.head}
          <tbody>${list.rows.map((one) => html`
            <tr key=${one.key || one.number}>
              <th scope="row"><${Topic} topic=${one.topic} /></th>
              <td data-label="key">${one.key ? html`<${Name} text=${one.key} />` : html`<span class="soft">none</span>`}</td>
              <td class="short" data-label="due" title=${time(one.due_ms)}>${one.due_ms > now ? `in ${duration(one.due_ms - now)}` : "overdue"}</td>
              <td class="number">${size(one.payload_bytes)}</td>
              <td class="actions">
                <${PendingPayload} ...${one} />
                <${Action} run=${() => cancel(one)} question=${deleting(one)}>Delete<//>
              </td>
            </tr>`)}</tbody>
        </table>
      <//>
    </section>`;
}

const heardBefore = ({ silent_ms, quiet_s }) => silent_ms - quiet_s * 1000;

/** active, silent: The numbers of sources. */
export function Silent({ active, silent, now }) {
  const [search, setSearch] = useState("");
  const sorting = useSorting([
    { title: "Source", by: (one) => one.source },
    { title: "Silent for at least", by: (one) => -heardBefore(one), hint: "After a restart, the broker does not know the time of a source's last message." },
    { title: "Reported silent", by: (one) => one.silent_ms },
    { title: "Period", by: (one) => one.period_s },
  ]);
  const list = useList("silent", { search }, PAGE, sorting);
  return html`
    <section aria-labelledby="silent">
      <div class="head">
        <h2 id="silent">Silent sources <span class="soft">${count(silent)} of ${count(active + silent)}</span></h2>
        <${Search} onSearch=${(typed) => setSearch(typed.silent_search)}>
          <input name="silent_search" type="search" placeholder="Source" aria-label="Source" />
        <//>
      </div>
      <${Listing} list=${list} now=${now} empty=${search ? `No silent source contains ${search}.` : "No source is silent."}>
        <table>
          ${sorting.head}
          <tbody>${list.rows.map((one) => html`
            <tr key=${one.source}>
              <th scope="row"><${Name} text=${one.source} /></th>
              <td class="short" data-label="for at least">${duration(now - heardBefore(one), Math.floor)}</td>
              <td class="soft" data-label="reported">${time(one.silent_ms)}</td>
              <td class="short" data-label="period">${duration(one.period_s * 1000)}</td>
            </tr>`)}</tbody>
        </table>
      <//>
    </section>`;
}
