// The shards of a broker. Most brokers have none.

import { count, duration, plural, size } from "./format.js";
import { html, Sentence } from "./markup.js";

const BUSY = 0.8; // of one core
const STATES = { "given-up": "given up" };

const isRunning = ({ state }) => state !== "down" && state !== "given-up";
const ShardLink = ({ number }) => html`<a href="#shards">Shard ${number}</a>`;

/** Yield a sentence for the shared log if it accepts no messages, and for each unhealthy shard. */
export function* shardTroubles({ shards, log }) {
  if (!shards.some((one) => !one.trouble)) return yield html`<a href="#shards">No shard</a> answers.`;
  if (log.trouble) yield html`Nothing is being acknowledged: <${Sentence} text=${log.trouble} />.`;
  for (const { number, state, pins_log } of shards) {
    const facts = [state !== "up" && `is ${STATES[state] ?? state}`, pins_log && "pins the log"].filter(Boolean);
    if (facts.length > 0) yield html`<${ShardLink} number=${number} /> ${facts.join(" and ")}.`;
  }
}

/** Warn that a result is incomplete, because these shards did not answer. */
export const Missing = ({ shards = [] }) => shards.length > 0 && html`
  <p class="loss">Incomplete: no answer from ${shards.length === 1 ? "shard" : "shards"} ${shards.join(", ")}.</p>`;

/** The shards that are missing from a list of queues, or undefined. Each row names them all. */
export const missingFrom = (queues) => queues[0]?.missing_shards;

export function Shards({ shards, log }) {
  const hasNodes = shards.some((one) => one.node);
  return html`
    <section aria-labelledby="shards">
      <h2 id="shards">Shards</h2>
      <table>
        <thead><tr>
          <th scope="col">Shard</th><th scope="col">State</th>${hasNodes && html`<th scope="col">Node</th>`}
          <th scope="col" class="number">Connections</th><th scope="col" class="number" title="The share of one core">Load</th>
          <th scope="col" class="number" title="Records of the shared log that the shard has not read">Lag</th><td></td>
        </tr></thead>
        <tbody>${shards.map((one) => html`
          <tr key=${one.number}>
            <th scope="row">${one.number}</th>
            <td class="short ${{ up: "here", starting: "warning" }[one.state] ?? "loss"}">${STATES[one.state] ?? one.state}</td>
            ${hasNodes && html`<td>${one.node}</td>`}
            <td class="number" data-unit="connections">${isRunning(one) && count(one.connections)}</td>
            <td class="number ${one.load >= BUSY ? "warning" : ""}" data-unit="load">${isRunning(one) && `${Math.round(one.load * 100)} %`}</td>
            <td class="number" data-unit="behind">${plural(one.lag, "record")}${one.lag_s >= 1 && `, ${duration(one.lag_s * 1000)}`}</td>
            <td class="loss"><${Sentence} text=${[one.pins_log && "pins the log", one.trouble].filter(Boolean).join("; ")} /></td>
          </tr>`)}</tbody>
      </table>
      ${log.bytes_max > 0 && html`<p class="soft">The shared log uses ${size(log.bytes)} of ${size(log.bytes_max)}.</p>`}
    </section>`;
}
