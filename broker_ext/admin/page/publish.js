// Publishes a test message.

import { useState } from "./vendor/preact.js";
import { acceptClick } from "./action.js";
import { ask } from "./api.js";
import { count } from "./format.js";
import { html } from "./markup.js";

function Outcome({ topic, offset, has_subscribers, shard }) {
  if (shard >= 0) return html`Published. <a href="#message/${encodeURIComponent(topic)}">Trace it</a>`;
  if (offset > 0) {
    return html`Published, and stored at offset ${count(offset)}. <a href="#message/${encodeURIComponent(topic)}?${offset}">Trace it</a>`;
  }
  return has_subscribers ? "Published, but not queued for any offline session." : "Published, but no subscription matches the topic.";
}

export function Publish() {
  const [outcome, setOutcome] = useState(null);
  const [isBusy, setIsBusy] = useState(false);
  const submit = async (event) => {
    event.preventDefault();
    if (isBusy) return;
    const { topic, payload, qos, retain } = event.target.elements;
    const message = { topic: topic.value, payload: payload.value, qos: Number(qos.value), retain: retain.checked };
    setOutcome(null);
    setIsBusy(true);
    try {
      setOutcome(html`<${Outcome} topic=${message.topic} ...${await ask("publish", message)} />`);
    } catch (error) {
      setOutcome(html`<span class="loss">${error.message}</span>`);
    }
    setIsBusy(false);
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
