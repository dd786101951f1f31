// Live messages, by topic filter.

import { useEffect, useState } from "./vendor/hooks.js";
import { NO_ANSWER, pause, RETRY_MS, stream } from "./api.js";
import { count, plural, size, time } from "./format.js";
import { html, Name, Sentence } from "./markup.js";
import { bytesOf, LoadedPayload, readable } from "./payload.js";

const ROWS = 100;
const PREVIEW_BYTES = 120;

function rowOf(message) {
  const bytes = message.encoding === "base64" ? bytesOf(message.payload) : new TextEncoder().encode(message.payload);
  const isCut = bytes.length > PREVIEW_BYTES;
  const { text, isBinary } = readable(bytes.subarray(0, PREVIEW_BYTES), isCut);
  return { ...message, payload: undefined, bytes, isBinary, preview: isCut ? `${text} …` : text };
}

/** Keep the newest rows of a watch, which is { filter } or null. A row is a message, or a `gap` with a sentence.
    Returns `rows`, `total` (the messages so far), `isOpen`, and the `failure`. */
function useLive(watch) {
  const [state, setState] = useState({});
  useEffect(() => {
    if (!watch) return;
    const ending = new AbortController();
    let [rows, total, lastKey] = [[], 0, 0];
    const add = (added) => { rows = [...added.map((row) => ({ ...row, key: ++lastKey })).reverse(), ...rows].slice(0, ROWS); };
    const show = (more) => ending.signal.aborted || setState({ watch, rows, total, ...more });
    (async () => {
      for (; !ending.signal.aborted; await pause(RETRY_MS)) {
        let wasOpen = false;
        try {
          for await (const { skipped, messages } of stream("messages", { filters: [watch.filter] }, ending.signal)) {
            wasOpen = true;
            total += skipped + messages.length;
            if (skipped > 0) add([{ gap: `The page cannot keep up, and has skipped ${plural(skipped, "message")}.` }]);
            add(messages.slice(-ROWS).map(rowOf));
            show({ isOpen: true });
          }
        } catch (error) {
          if (wasOpen) add([{ gap: "The connection was lost, so messages may be missing here." }]);
          show({ failure: error.isRefusal ? error.message : NO_ANSWER });
          if (error.code < 500) return;
        }
      }
    })();
    return () => ending.abort();
  }, [watch]);
  return state.watch === watch ? state : { rows: [], total: 0 };
}

const Row = ({ row }) => row.gap ? html`<tr><td colspan="5" class="warning">${row.gap}</td></tr>` : html`
  <tr>
    <th scope="row"><${Name} text=${row.topic} /></th>
    <td class="preview">${row.isBinary && html`<span class="soft">binary </span>`}<code>${row.preview}</code></td>
    <td data-label="from"><${Name} text=${row.origin || "the broker"} /></td>
    <td class="short" title="${time(row.at_ms)}, QoS ${row.qos}, ${size(row.payload_bytes)}">${new Date(row.at_ms).toLocaleTimeString("en-GB")}${row.retain && ", retain"}</td>
    <td class="actions"><${LoadedPayload} ...${row} /></td>
  </tr>`;

export function Live() {
  const [watch, setWatch] = useState(null);
  const [paused, setPaused] = useState(null); // the state at the pause
  const live = useLive(watch);
  const { rows, total } = paused ?? live;
  const start = (next) => {
    setPaused(null);
    setWatch(next);
  };
  const submit = (event) => {
    event.preventDefault();
    start({ filter: event.target.elements.live_filter.value.trim() || "#" });
  };
  const stop = ({ currentTarget: button }) => {
    button.form.querySelector("button").focus(); // a disabled button would lose the keyboard's focus
    start(null);
  };
  const progress = paused ? `Paused, with ${plural(live.total - total, "newer message")}` : `${plural(total, "message")} so far${total > ROWS ? `, of which the newest ${count(ROWS)} are shown` : ""}`;
  return html`
    <section aria-labelledby="live">
      <div class="head">
        <h2 id="live">Live messages</h2>
        <form class="ask" onSubmit=${submit}>
          <input name="live_filter" placeholder="Topic filter, or # for all" aria-label="Topic filter of live messages" />
          <button>Watch</button>
          <button type="button" class="pause" disabled=${!watch} onClick=${() => setPaused(paused ? null : live)}>${paused ? "Resume" : "Pause"}</button>
          <button type="button" disabled=${!watch} onClick=${stop}>Stop</button>
        </form>
      </div>
      <p role="status" class="warning"><${Sentence} text=${live.failure ?? ""} /></p>
      ${live.isOpen && html`<p class="soft progress">Watching <code>${watch.filter}</code>. ${progress}.</p>`}
      ${(live.isOpen || rows.length > 0) && html`
        <div class="live" tabindex="0" role="group" aria-label="The newest messages">
          <table>
            <thead><tr>${["Topic", "Payload", "From", "Time"].map((title) => html`<th scope="col">${title}</th>`)}<td></td></tr></thead>
            <tbody>${rows.map((row) => html`<${Row} key=${row.key} row=${row} />`)}</tbody>
          </table>
        </div>`}
    </section>`;
}
