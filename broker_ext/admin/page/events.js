// The newest events of the broker, as sentences.

import { plural, time } from "./format.js";
import { html } from "./markup.js";
import { Listing, useList } from "./paging.js";

const PAGE = 50;
const PER_CLIENT = 2;

export const EventLine = ({ at_ms, text, shard, client_id }) => html`
  <p class="brief"><time>${time(at_ms)}</time> ${shard >= 0 && !client_id && `Shard ${shard}: `}<bdi>${text}</bdi></p>`;

/** Show how many events are omitted, because the broker lists only the newest events of each client. */
function Omitted({ omitted, client_id }) {
  if (!omitted) return null;
  const text = `and ${plural(omitted, "earlier event")} of this ${client_id ? "client" : "kind"}`;
  return client_id ? html`<a class="soft" href="#session/${encodeURIComponent(client_id)}">${text}</a>` : html`<span class="soft">${text}</span>`;
}

export function Events({ now }) {
  const list = useList("events", { per_client: PER_CLIENT }, PAGE);
  return html`
    <section aria-labelledby="events">
      <h2 id="events">Events</h2>
      <${Listing} list=${list} now=${now}>
        <ul>${list.rows.map((one) => html`<li key=${one.number}><${EventLine} ...${one} /><${Omitted} ...${one} /></li>`)}</ul>
      <//>
    </section>`;
}
