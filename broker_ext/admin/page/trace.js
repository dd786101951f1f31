// Traces a message: what became of it for each subscriber.

import { useEffect, useRef, useState } from "./vendor/preact.js";
import { ask } from "./api.js";
import { count, size, time } from "./format.js";
import { html, Name, Sentence } from "./markup.js";
import { StoredPayload } from "./payload.js";
import { ClientName } from "./problems.js";
import { Missing } from "./shards.js";

const LOSSES = new Set(["lost", "dead letter"]);
const PENDING = { waits: "queued", "under way": "in flight" };
const label = (outcome) => PENDING[outcome] ?? outcome;
const isRetry = ({ outcome, outbox_id }) => outbox_id > 0 && outcome in PENDING;
const ofShard = ({ shard }) => shard >= 0 ? `shard ${shard}: ` : "";

function Message({ message }) {
  const facts = message.stored_ms
    ? [`stored ${time(message.stored_ms)}`, `from ${message.origin || "the broker"}`, `QoS ${message.qos}`, size(message.payload_bytes)]
    : ["no longer stored"];
  return html`
    <div class="traced">
      <strong><${Name} text=${message.topic} /></strong>
      <span class="facts">${[`${ofShard(message)}offset ${count(message.offset)}`, ...facts].map((fact) => html`<span><${Name} text=${fact} /></span>`)}</span>
      ${message.stored_ms > 0 && html`<${StoredPayload} offsets=${[message.offset]} shard=${message.shard} />`}
    </div>`;
}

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

/** asked: The topic that a link names.
    offset: The offset that the link names, or 0 for the newest message.
    shards: How many shards there are. Each has its own offsets. */
export function Trace({ asked, offset, shards }) {
  const field = useRef();
  const [trail, setTrail] = useState(null);
  const [failure, setFailure] = useState("");
  const trace = async (given, at) => {
    setTrail(null);
    setFailure("");
    try {
      setTrail(await ask("trace", { ...given, at_ms: at ? Date.parse(at) : 0 }));
    } catch (error) {
      setFailure(error.message);
    }
  };
  useEffect(() => {
    if (!asked) return;
    field.current.value = asked; // set only once, so that an update does not overwrite what the user types
    trace({ topic: asked, offset });
    document.getElementById("message").scrollIntoView();
  }, [asked, offset]);
  const submit = (event) => {
    event.preventDefault();
    const { what, at, shard } = event.target.elements;
    const which = /^\d+$/.test(what.value) ? { offset: Number(what.value) } : { topic: what.value };
    if (what.value) trace(shard?.value ? { ...which, shard: Number(shard.value) } : which, at.value);
  };
  return html`
    <section aria-labelledby="message">
      <h2 id="message">Trace a message</h2>
      <form class="ask" onSubmit=${submit}>
        <input name="what" class="wide" placeholder="Topic or offset" aria-label="Topic or offset" ref=${field} />
        ${shards > 0 && html`
          <select name="shard" aria-label="Shard">
            <option value="">All shards</option>${Array.from({ length: shards }, (_, i) => html`<option value=${i}>Shard ${i}</option>`)}
          </select>`}
        <label>before <input name="at" type="datetime-local" step="1" /></label>
        <button>Trace</button>
      </form>
      ${failure && html`<p role="status"><${Sentence} text=${failure} /></p>`}
      ${trail && html`<${Trail} ...${trail} />`}
    </section>`;
}
