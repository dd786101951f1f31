// Publishes a test message.

import { useState } from "./vendor/hooks.js";
import { confirmFirst } from "./action.js";
import { ask, change } from "./api.js";
import { acceptClick } from "./clicks.js";
import { count } from "./format.js";
import { html } from "./markup.js";
import { deleting } from "./retained.js";

const RETAINED = {
  stored: "The retained message was stored.",
  replaced: "The retained message was replaced.",
  deleted: "The retained message was deleted.",
  absent: "The topic had no retained message to delete.",
};

/** Return the retained message that publishing a message would delete or replace, if there is one. */
async function lostBy({ topic, retain }) {
  if (!retain) return null;
  return ask("retained_show", { topic }).catch((error) => { if (error.code !== 404) throw error; });
}

const replacing = ({ topic }) => ({ title: html`Replace the retained message of <bdi>${topic}</bdi>?`, loss: "Its payload will be lost." });

function Outcome({ topic, offset, has_subscribers, shard }) {
  if (shard >= 0) return html`Published. <a href="#message/${encodeURIComponent(topic)}">Trace it</a>`;
  if (offset > 0) {
    return html`Published, and stored at offset ${count(offset)}. <a href="#message/${encodeURIComponent(topic)}?${offset}">Trace it</a>`;
  }
  const what = has_subscribers ? "not queued for any offline session" : "not queued: no online client subscribes to the topic, and no offline session with QoS 1 or 2";
  return `Published, but ${what}. Nothing is queued for a QoS 0 subscription.`;
}

export function Publish() {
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
    const { topic, payload, qos, retain } = event.target.elements;
    const message = { topic: topic.value.trim(), payload: payload.value, qos: Number(qos.value), retain: retain.checked };
    const publish = async () => {
      const result = await change("publish", message);
      retain.checked = false;
      setOutcome(html`${RETAINED[result.retained]} <${Outcome} topic=${message.topic} ...${result} />`);
    };
    attempt(async () => {
      const retained = await lostBy(message);
      if (!retained) await publish();
      else if (message.payload) confirmFirst(replacing(retained), "Replace", () => attempt(publish));
      else confirmFirst(deleting(retained), "Delete", () => attempt(publish));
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
        <button aria-disabled=${isBusy} onClick=${acceptClick}>Publish</button>
      </form>
      <p role="status">${outcome}</p>
    </section>`;
}
