// Traces a message: what became of it for each subscriber.

import { useEffect, useRef, useState } from "./vendor/hooks.js";
import { RecentCommands } from "./commands.js";
import { count, size, time } from "./format.js";
import { html, Name, Sentence } from "./markup.js";
import { Freshness, useCurrent } from "./paging.js";
import { Payload, StoredPayload } from "./payload.js";
import { ClientName } from "./problems.js";
import { Missing } from "./shards.js";
import { PendingPayload } from "./timers.js";

const GONE = 410;
const LOSSES = new Set(["lost", "dead letter"]);
const PENDING = { waits: "queued", "under way": "in flight" };
const label = (outcome) => PENDING[outcome] ?? outcome;
const isPending = (trail) => Object.keys(PENDING).some((outcome) => trail?.counts[outcome]);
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
    <//>
    ${message.is_topic_assumed && html`<p class="warning">The topic cannot be checked, because the message was deleted. The outcomes hold only if the message had this topic.</p>`}`;
}

const RetainedMessage = ({ topic, origin, qos, payload_bytes }) => html`
  <${Traced} topic=${topic} facts=${["retained", `from ${origin || "the broker"}`, `QoS ${qos}`, size(payload_bytes)]}>
    <${Payload} operation="retained_show" requests=${[{ topic }]} />
  <//>`;

const DelayedMessages = ({ count: total, first }) => html`
  ${first.map((one) => html`
    <${Traced} topic=${one.topic} facts=${["delayed", `due ${time(one.due_ms)}`, one.key ? `key ${one.key}` : "no key"]}><${PendingPayload} ...${one} /><//>`)}
  ${total > first.length && html`<p class="soft">And ${count(total - first.length)} more <a href="#delayed">delayed messages</a>.</p>`}`;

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

/** Return the offset that a text names, with or without the commas that the page prints, or else 0.
    JavaScript would round a longer number. */
const offsetIn = (text) => /^(\d{1,15}|\d{1,3}(,\d{3}){1,4})$/.test(text.trim()) ? Number(text.replaceAll(",", "")) : 0;

/** Trace the first reading that finds a message. Returns the `trail`, and the `digits` if they were read as an offset.
    readings: The arguments of `trace` that a typed text can mean, the most likely first. */
async function traceFirst(ask, [reading, ...others], given) {
  try {
    return { trail: await ask("trace", { ...reading, ...given }), reading, digits: reading.offset && others.at(-1)?.topic };
  } catch (error) {
    if (!(error.code < 500 && others.length > 0)) throw error;
    return traceFirst(ask, others, given).catch((next) => {
      if (!reading.offset) throw next;
      const both = new Error(`As an offset: ${error.message}. As a topic: ${next.message}.`);
      throw Object.assign(both, { code: next.code, needsTopic: error.code === GONE });
    });
  }
}

const refusalOf = (error) => {
  if (!(error.code < 500)) throw error;
  return { refusal: error.message, needsTopic: error.needsTopic };
};

/** Trace a topic again, because its retained or delayed messages or its commands may have changed. A stored message stays the same. */
async function withTopicRenewed(ask, found, given) {
  const renewed = await traceFirst(ask, [found.reading], given).catch(refusalOf);
  if (found.trail.message.offset === 0) return renewed;
  return { ...found, trail: { ...found.trail, retained: renewed.trail?.retained, delayed: renewed.trail?.delayed, commands: renewed.trail?.commands } };
}

/** Return the `load` of useCurrent for one trace. It finds the message, and then follows that message while
    a subscriber still waits for it. A refusal is final, because a search can be expensive.
    But it begins again when its argument `sent` changes, because the topic then has a newer command. */
function follower(readings, given) {
  let found, sentBefore;
  return async (ask, sent) => {
    if (!found || sent !== sentBefore) {
      found = await traceFirst(ask, readings, given).catch(refusalOf);
      sentBefore = sent;
      return found;
    }
    if (isPending(found.trail)) {
      const { message: { topic, offset }, messages, retained, delayed, commands } = found.trail;
      // Each shard has its own offsets, so a trace by topic can only be repeated.
      const same = messages && !found.reading.offset ? found.reading : { topic, offset };
      found = { ...found, trail: { retained, delayed, commands, ...await ask("trace", { ...same, ...given }) } };
    }
    if (found.trail?.retained || found.trail?.delayed || found.trail?.commands) found = await withTopicRenewed(ask, found, given);
    return found;
  };
}

/** asked: The topic that a link names.
    offset: The offset that the link names, or 0 for the newest message.
    revisits: Changes when the same link is clicked again. The topic may have a newer message by then.
    shards: How many shards there are. Each has its own offsets. */
export function Trace({ asked, offset, revisits, shards, now }) {
  const field = useRef();
  const [current, setCurrent] = useState({});
  const [sent, setSent] = useState("");
  const trace = (readings, given = {}) => setCurrent({ load: follower(readings, given), readings, given });
  const { value, failure, ...freshness } = useCurrent(async (ask) => ({ of: current, ...await current.load?.(ask, sent) }), [current, sent]);
  const { trail, reading, digits, refusal, needsTopic } = value?.of === current ? value : {};
  // A command that was never published is not in the history, so even a refused trace may have commands.
  const tried = refusal ? current.readings.at(-1) : reading;
  const commandsOf = tried && !tried.offset && !current.given.at_ms && tried.topic;
  useEffect(() => {
    if (!asked) return;
    field.current.value = asked; // set only once, so that an update does not overwrite what the user types
    trace([{ topic: asked, offset }]);
  }, [asked, offset, revisits]);
  const conditions = () => {
    const { at, shard } = field.current.form.elements;
    return { at_ms: at.value ? Date.parse(at.value) : 0, shard: shard?.value ? Number(shard.value) : undefined };
  };
  const submit = (event) => {
    event.preventDefault();
    const { what: { value: text }, its_topic } = event.target.elements;
    const [typedOffset, given, shown] = [offsetIn(text), conditions(), trail?.message];
    const topics = [...new Set([text, text.trim()])].filter(Boolean).map((topic) => ({ topic }));
    // The broker needs the topic of a deleted message.
    const isShown = shown?.offset === typedOffset && shown.shard === given.shard;
    const topic = its_topic?.value.trim() || (isShown ? shown.topic : undefined);
    trace(typedOffset ? [{ offset: typedOffset, topic }, ...topics] : topics, given);
  };
  return html`
    <section aria-labelledby="message">
      <h2 id="message">Trace a message</h2>
      <form class="ask" onSubmit=${submit}>
        <input name="what" class="wide" placeholder="Topic or offset" aria-label="Topic or offset" required ref=${field} />
        ${(needsTopic || trail?.message.is_topic_assumed) && html`<input name="its_topic" class="wide" placeholder="Topic of this offset" aria-label="Topic of this offset" />`}
        ${shards > 0 && html`
          <select name="shard" aria-label="Shard">
            <option value="">All shards</option>${Array.from({ length: shards }, (_, i) => html`<option value=${i}>Shard ${i}</option>`)}
          </select>`}
        <label>before <input name="at" type="datetime-local" step="1" min="1970-01-02T00:00" /></label>
        <button>Trace</button>
      </form>
      ${(failure || refusal) && html`<p role="status"><${Sentence} text=${failure || refusal} /></p>`}
      ${Boolean(digits) && html`<button class="plain" onClick=${() => trace([{ topic: digits }], conditions())}>Trace the topic ${digits} instead</button>`}
      ${isPending(trail) && html`<${Freshness} what="Outcomes" current=${freshness} now=${now} />`}
      ${trail?.retained && html`<${RetainedMessage} ...${trail.retained} />`}
      ${trail?.delayed && html`<${DelayedMessages} ...${trail.delayed} />`}
      ${commandsOf && html`<${RecentCommands} key=${commandsOf} topic=${commandsOf} traced=${trail?.message} onSent=${setSent} />`}
      ${trail && (trail.message.offset > 0 || !(trail.retained || trail.delayed || trail.commands)) && html`<${Trail} ...${trail} />`}
    </section>`;
}
