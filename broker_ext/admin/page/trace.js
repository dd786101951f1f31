// Traces a message: what became of it for each subscriber.

import { useEffect, useRef, useState } from "./vendor/preact.js";
import { ask } from "./api.js";
import { count, size, time } from "./format.js";
import { html, Name, Sentence } from "./markup.js";
import { Payload, StoredPayload } from "./payload.js";
import { ClientName } from "./problems.js";
import { Missing } from "./shards.js";

const LOSSES = new Set(["lost", "dead letter"]);
const PENDING = { waits: "queued", "under way": "in flight" };
const label = (outcome) => PENDING[outcome] ?? outcome;
const isRetry = ({ outcome, outbox_id }) => outbox_id > 0 && outcome in PENDING;
const ofShard = ({ shard }) => shard >= 0 ? `shard ${shard}: ` : "";

const Traced = ({ topic, facts, children }) => html`
  <div class="traced">
    <strong><${Name} text=${topic} /></strong>
    <span class="facts">${facts.map((fact) => html`<span><${Name} text=${fact} /></span>`)}</span>
    ${children}
  </div>`;

function Message({ message }) {
  const facts = message.stored_ms
    ? [`stored ${time(message.stored_ms)}`, `from ${message.origin || "the broker"}`, `QoS ${message.qos}`, size(message.payload_bytes)]
    : ["no longer stored"];
  return html`
    <${Traced} topic=${message.topic} facts=${[`${ofShard(message)}offset ${count(message.offset)}`, ...facts]}>
      ${message.stored_ms > 0 && html`<${StoredPayload} offsets=${[message.offset]} shard=${message.shard} />`}
    <//>`;
}

const RetainedMessage = ({ topic, origin, qos, payload_bytes }) => html`
  <${Traced} topic=${topic} facts=${["retained", `from ${origin || "the broker"}`, `QoS ${qos}`, size(payload_bytes)]}>
    <${Payload} operation="retained_show" requests=${[{ topic }]} />
  <//>`;

/** messages: With shards, the message that each shard has traced. */
function Trail({ message, messages = [message], counts, subscribers, more, missing_shards = [] }) {
  return html`
    ${messages.map((one) => html`<${Message} message=${one} />`)}
    <${Missing} shards=${missing_shards} />
    <p class="counts">${Object.entries(counts).map(([outcome, number]) => html`<span class=${LOSSES.has(outcome) ? "loss" : ""}><strong>${count(number)}</strong> ${label(outcome)}</span>`)}</p>
    ${subscribers.length === 0 && html`<p class="soft">No persistent subscriber on record.</p>`}
    <table hidden=${subscribers.length === 0}>
      <thead><tr><th scope="col">Subscriber</th><th scope="col">Outcome</th><th scope="col">Evidence</th></tr></thead>
      <tbody>${subscribers.map((one) => html`
        <tr key="${one.client_id}/${one.shard}">
          <th scope="row"><${ClientName} id=${one.client_id} /></th>
          <td class="short ${LOSSES.has(one.outcome) ? "loss" : ""}">${isRetry(one) && "retry "}${label(one.outcome)}</td>
          <td class="soft">${ofShard(one)}<${Sentence} text=${one.why} /></td>
        </tr>`)}</tbody>
    </table>
    ${more && html`<p class="soft">There are more.</p>`}`;
}

/** Return the arguments of `trace` that a typed text can mean, the most likely first. */
function readingsOf(text) {
  const trimmed = text.trim();
  const topics = [...new Set([text, trimmed])].filter(Boolean).map((topic) => ({ topic }));
  return /^\d+$/.test(trimmed) ? [{ offset: Number(trimmed) }, ...topics] : topics;
}

/** Trace the first reading that finds a message. Returns the `trail`, and the `digits` if they were read as an offset. */
async function traceFirst([reading, ...others], given) {
  try {
    return { trail: await ask("trace", { ...reading, ...given }), digits: reading.topic ? "" : others.at(-1).topic };
  } catch (error) {
    if (!(error.code < 500 && others.length > 0)) throw error;
    return traceFirst(others, given).catch((next) => {
      throw reading.topic ? next : new Error(`As an offset: ${error.message}. As a topic: ${next.message}.`);
    });
  }
}

/** asked: The topic that a link names.
    offset: The offset that the link names, or 0 for the newest message.
    shards: How many shards there are. Each has its own offsets. */
export function Trace({ asked, offset, shards }) {
  const field = useRef();
  const [{ trail, digits, failure }, setOutcome] = useState({});
  const trace = async (readings, given) => {
    setOutcome({});
    setOutcome(await traceFirst(readings, given).catch((error) => ({ failure: error.message })));
  };
  useEffect(() => {
    if (!asked) return;
    field.current.value = asked; // set only once, so that an update does not overwrite what the user types
    trace([{ topic: asked, offset }]);
  }, [asked, offset]);
  const traceTyped = (readings) => {
    const { at, shard } = field.current.form.elements;
    trace(readings, { at_ms: at.value ? Date.parse(at.value) : 0, shard: shard?.value ? Number(shard.value) : undefined });
  };
  const submit = (event) => {
    event.preventDefault();
    traceTyped(readingsOf(field.current.value));
  };
  return html`
    <section aria-labelledby="message">
      <h2 id="message">Trace a message</h2>
      <form class="ask" onSubmit=${submit}>
        <input name="what" class="wide" placeholder="Topic or offset" aria-label="Topic or offset" required ref=${field} />
        ${shards > 0 && html`
          <select name="shard" aria-label="Shard">
            <option value="">All shards</option>${Array.from({ length: shards }, (_, i) => html`<option value=${i}>Shard ${i}</option>`)}
          </select>`}
        <label>before <input name="at" type="datetime-local" step="1" /></label>
        <button>Trace</button>
      </form>
      ${failure && html`<p role="status"><${Sentence} text=${failure} /></p>`}
      ${digits && html`<button class="plain" onClick=${() => traceTyped([{ topic: digits }])}>Trace the topic ${digits} instead</button>`}
      ${trail?.retained && html`<${RetainedMessage} ...${trail.retained} />`}
      ${trail && (trail.message.offset > 0 || !trail.retained) && html`<${Trail} ...${trail} />`}
    </section>`;
}
