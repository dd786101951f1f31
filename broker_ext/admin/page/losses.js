// Parked and lost backlogs, and dropped messages by reason.

import { count, plural, time } from "./format.js";
import { html, Name, Sentence } from "./markup.js";
import { ClientName } from "./problems.js";
import { Missing } from "./shards.js";
import { useSorting } from "./table.js";

export const cause = ({ cause: text, times, is_certain }) => (
  `${is_certain ? "" : "possible loss, "}${text}${times ? ` (${count(times)} times)` : ""}`
);

/** The clients that had published the most when a limit deleted a backlog. */
export const Culprits = ({ publishers = [] }) => publishers.length > 0 && html`
  <p class="soft">Heaviest publishers: ${publishers.map((one, i) => html`${i > 0 && ", "}<${ClientName} id=${one.client_id} />`)}</p>`;

/** The backlogs that nothing delivers. */
const Parked = ({ parked }) => parked.map(({ kind, name, messages, deadline_ms, advice }) => html`
  <p>
    <strong class="warning">At risk: ${plural(messages, "message")} of ${kind} <${Name} text=${name} />${deadline_ms > 0 && `, deleted at ${time(deadline_ms)}`}.</strong>
    ${" "}<${Sentence} text=${advice} />
  </p>`);

export function Losses({ recent, parked, dropped, missing_shards }) {
  const { head, sorted } = useSorting([
    { title: "Subscriber", by: (one) => one.client_id },
    { title: "When", by: (one) => one.at_ms },
    { title: "Messages", by: (one) => one.messages, isNumber: true },
    { title: "Cause", by: cause },
  ]);
  const reasons = Object.entries(dropped).filter(([, messages]) => messages > 0);
  return (recent.length > 0 || parked.length > 0 || reasons.length > 0 || missing_shards) && html`
    <section aria-labelledby="losses">
      <h2 id="losses">Losses</h2>
      <${Missing} shards=${missing_shards} />
      <${Parked} parked=${parked} />
      ${reasons.length > 0 && html`
        <p class="counts">
          <span class="soft">Dropped since the start</span>
          ${reasons.map(([reason, messages]) => html`<span>${reason.replaceAll("_", " ")}: <strong>${plural(messages, "message")}</strong></span>`)}
        </p>`}
      ${recent.length > 0 && html`
        <table>
          ${head}
          <tbody>${sorted(recent).map((one) => html`
            <tr>
              <th scope="row"><${Name} text=${one.client_id} /></th>
              <td class="short">${time(one.at_ms)}</td>
              <td class="number" data-unit="lost">${one.messages > 0 && count(one.messages)}</td>
              <td class="loss">${cause(one)}<${Culprits} ...${one} /></td>
            </tr>`)}</tbody>
        </table>`}
    </section>`;
}
