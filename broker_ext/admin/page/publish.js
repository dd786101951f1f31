// Publishes a test message.

import { useState } from "./vendor/hooks.js";
import { confirmFirst } from "./action.js";
import { ask, change } from "./api.js";
import { acceptClick } from "./clicks.js";
import { count, plural, time } from "./format.js";
import { html } from "./markup.js";
import { deleting } from "./retained.js";
import { pendingLoss } from "./timers.js";

const RETAINED = {
  stored: "The retained message was stored.",
  replaced: "The retained message was replaced.",
  deleted: "The retained message was deleted.",
  absent: "The topic had no retained message to delete.",
};

const replacing = ({ topic }) => ({ title: html`Replace the retained message of <bdi>${topic}</bdi>?`, loss: "Its payload will be lost." });

/** verb: "will be" or "were". */
const fateOf = ({ sent, dropped }, verb) => [
  dropped > 0 && `${plural(dropped, "waiting command")} ${dropped === 1 ? verb.replace("were", "was") : verb} dropped, and never sent.`,
  sent > 0 && `${plural(sent, "waiting command")} ${sent === 1 ? verb.replace("were", "was") : verb} sent first, and can no longer be recalled.`,
].filter(Boolean).join(" ");

/** Return the question and its verb, if publishing a message would delete or replace another message. */
async function replacementOf({ topic, payload, retain, key }) {
  const retained = retain && await ask("retained_show", { topic }).catch((error) => { if (error.code !== 404) throw error; });
  const [pending] = key ? (await ask("delayed", { key })).delayed : [];
  if (pending) {
    const loss = html`${pendingLoss(pending)}${retained && " The topic's retained message will be lost when the new message is due."}`;
    return [{ title: html`Replace the delayed message with the key <bdi>${key}</bdi>?`, loss }, "Replace"];
  }
  return retained && (payload ? [replacing(retained), "Replace"] : [deleting(retained), "Delete"]);
}

/** Like replacementOf, but also if the message would end the wait of commands. */
async function questionBefore(message) {
  const { topic, qos, delay_ms } = message;
  const fate = fateOf(await ask("publish_preview", { topic, qos, delay_ms }), "will be");
  const replacement = await replacementOf(message);
  if (!fate) return replacement;
  const [{ title, loss }, verb] = replacement || [{ title: html`Publish to <bdi>${topic}</bdi>, where commands wait?` }, "Publish"];
  return [{ title, loss: html`${loss} ${delay_ms ? "If they still wait when the message is due:" : "A newer message of their topic ends the wait of commands."} <strong>${fate}</strong>` }, verb];
}

function Outcome({ topic, offset, has_subscribers, is_sent, shard, due_ms, replaced }) {
  if (due_ms) return `Stored${replaced ? " in place of the key's pending message" : ""}, and due on ${time(due_ms)}.${has_subscribers ? "" : " The topic has no subscriber so far."}`;
  if (shard >= 0) return html`Published. <a href="#message/${encodeURIComponent(topic)}">Trace it</a>`;
  if (offset > 0) {
    return html`Published, and stored at offset ${count(offset)}. <a href="#message/${encodeURIComponent(topic)}?${offset}">Trace it</a>`;
  }
  if (is_sent) return "Published, and sent to its online subscribers.";
  const what = has_subscribers ? "not queued for any offline session" : "not queued: no online client subscribes to the topic, and no offline session with QoS 1 or 2";
  return `Published, but ${what}. Nothing is queued for a QoS 0 subscription.`;
}

export function Publish({ canDelay }) {
  const [outcome, setOutcome] = useState(null);
  const [isBusy, setIsBusy] = useState(false);
  const attempt = async (work) => {
    setOutcome(null);
    setIsBusy(true);
    await work().catch((error) => setOutcome(html`<span class="loss">${error.message}</span>`));
    setIsBusy(false);
  };
  const submit = (event) => {
    event.preventDefault();
    if (isBusy) return;
    const { topic, payload, qos, retain, delay, delay_key } = event.target.elements;
    const message = { topic: topic.value.trim(), payload: payload.value, qos: Number(qos.value), retain: retain.checked };
    if (delay?.value) message.delay_ms = Math.round(delay.value * 1000);
    if (delay_key?.value.trim()) message.key = delay_key.value.trim();
    const publish = async () => {
      const result = await change("publish", message);
      retain.checked = false;
      setOutcome(html`${RETAINED[result.retained]} <${Outcome} topic=${message.topic} ...${result} /> ${result.commands && !result.due_ms && html`<span class="warning">${fateOf(result.commands, "were")}</span>`}`);
    };
    attempt(async () => {
      const question = await questionBefore(message);
      if (question) confirmFirst(...question, () => attempt(publish));
      else await publish();
    });
  };
  return html`
    <section aria-labelledby="publish">
      <h2 id="publish">Publish a test message</h2>
      <form class="ask" onSubmit=${submit}>
        <input name="topic" class="wide" placeholder="Topic" aria-label="Topic" required />
        <input name="payload" class="wide" placeholder="Payload" aria-label="Payload" autocomplete="off" />
        <select name="qos" aria-label="QoS">${[1, 2, 0].map((qos) => html`<option value=${qos}>QoS ${qos}</option>`)}</select>
        <label><input name="retain" type="checkbox" /> retain</label>
        ${canDelay && html`
          <input name="delay" class="narrow" type="number" min="0" step="any" placeholder="Delay in s" aria-label="Delay in seconds" />
          <input name="delay_key" class="narrow" placeholder="Key" aria-label="Key of the delayed message" autocomplete="off" onInput=${({ target }) => { target.form.elements.delay.required = Boolean(target.value.trim()); }} />`}
        <button aria-disabled=${isBusy} onClick=${acceptClick}>Publish</button>
      </form>
      <p role="status">${outcome}</p>
    </section>`;
}
