// The newest events of the broker, as sentences.

import { html, useState } from "./vendor/preact.js";
import { time } from "./format.js";

const SHOWN = 6;

export const EventLine = ({ at_ms, text, shard, client_id }) => html`<time>${time(at_ms)}</time> ${shard >= 0 && !client_id && `Shard ${shard}: `}<bdi>${text}</bdi>`;

export function Events({ events }) {
  const [isLong, setIsLong] = useState(false);
  const shown = events.toReversed().slice(0, isLong ? events.length : SHOWN);
  return events.length > 0 && html`
    <section aria-labelledby="events">
      <h2 id="events">Events</h2>
      <ul>${shown.map((one) => html`<li key=${one.number}><${EventLine} ...${one} /></li>`)}</ul>
      ${shown.length < events.length && html`<button class="plain" onClick=${() => setIsLong(true)}>Show older events</button>`}
    </section>`;
}
