// Clients that do not work, and why.

import { html, useState } from "./vendor/preact.js";
import { count, duration, plural } from "./format.js";

const SHOWN = 6;

/** label: The name of the problem in a table.
    one, many: The end of a sentence that begins with one client, or with several. */
export const PROBLEMS = {
  locked_out: { label: "locked out", one: "is locked out", many: "are locked out" },
  takeovers: { label: "takeovers", one: "keeps being taken over", many: "keep being taken over" },
  no_acks: { label: "no acks", one: "does not acknowledge messages", many: "do not acknowledge messages" },
  no_expiry: { label: "no expiry", one: "sets no session expiry", many: "set no session expiry" },
  refused: { label: "refused logins", one: "shares its id with a refused client", many: "share their ids with refused clients" },
};

export const ClientLink = ({ id }) => id ? html`<a href="#session/${encodeURIComponent(id)}">${id}</a>` : "A client without an id";

/** Return a sentence for each kind of problem, with the client that has it worst. */
export function headlines({ counts, problems }) {
  return Object.entries(PROBLEMS).flatMap(([kind, { one, many }]) => {
    const worst = problems.find((problem) => problem.kind === kind);
    if (!worst) return [];
    const others = counts[kind] - 1;
    return [html`<${ClientLink} id=${worst.client_id} /> ${others > 0 ? `and ${plural(others, "other")} ${many}` : one}.`];
  });
}

export function Problems({ counts, problems, now }) {
  const [isLong, setIsLong] = useState(false);
  const total = Object.values(counts).reduce((sum, clients) => sum + clients, 0);
  // the short list has the first of each kind
  const isFirst = (problem, i) => problem.kind !== problems[i - 1]?.kind;
  const shown = isLong || problems.length <= SHOWN ? problems : problems.filter(isFirst);
  return total > 0 && html`
    <section aria-labelledby="problems">
      <h2 id="problems">Client problems</h2>
      <table class="problems">
        <thead><tr><th scope="col">Client</th><th scope="col">Problem</th><th scope="col">Last seen</th><th scope="col">Details</th></tr></thead>
        <tbody>${shown.map((one) => html`
          <tr key="${one.kind}/${one.client_id}">
            <th scope="row"><${ClientLink} id=${one.client_id} /></th>
            <td class="warning short">${PROBLEMS[one.kind].label}</td>
            <td class="short">${duration(now - one.last_ms)} ago</td>
            <td class="soft">${one.text}</td>
          </tr>`)}</tbody>
      </table>
      ${shown.length < problems.length
        ? html`<button class="plain" onClick=${() => setIsLong(true)}>Show more of ${count(total)}</button>`
        : total > shown.length && html`<p class="soft"><code>amqtt-durable problems</code> lists all ${count(total)}.</p>`}
    </section>`;
}
