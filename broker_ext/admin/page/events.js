// The newest events of the broker, as sentences.

import { plural, time } from "./format.js";
import { html } from "./markup.js";

export const EventLine = ({ at_ms, text, shard, client_id }) => html`
  <p class="brief"><time>${time(at_ms)}</time> ${shard >= 0 && !client_id && `Shard ${shard}: `}<bdi>${text}</bdi></p>`;

/** Show how many events are omitted, because the broker lists only the newest events of each client. */
function Omitted({ omitted, client_id }) {
  if (!omitted) return null;
  const text = `and ${plural(omitted, "earlier event")} of this ${client_id ? "client" : "kind"}`;
  return client_id ? html`<a class="soft" href="#session/${encodeURIComponent(client_id)}">${text}</a>` : html`<span class="soft">${text}</span>`;
}

export const Events = ({ events }) => html`
  <section aria-labelledby="events">
    <h2 id="events">Events</h2>
    ${events.length === 0 && html`<p class="soft">There are none yet.</p>`}
    <ul>${events.toReversed().map((one) => html`<li key=${one.number}><${EventLine} ...${one} /><${Omitted} ...${one} /></li>`)}</ul>
  </section>`;
