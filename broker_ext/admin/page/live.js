// Live messages, by topic filter.

import { useLayoutEffect, useMemo, useRef, useState } from "./vendor/hooks.js";
import { count, plural, size, time } from "./format.js";
import { html, Name, Sentence } from "./markup.js";
import { bytesOf, LoadedPayload, readable } from "./payload.js";
import { ROWS } from "./watch.js";

const PREVIEW_BYTES = 120;
const TIME_OF_DAY = new Intl.DateTimeFormat("en-GB", { timeStyle: "medium" });

function messageRow(message, isStill) {
  const bytes = message.encoding === "base64" ? bytesOf(message.payload) : new TextEncoder().encode(message.payload);
  const isCut = bytes.length > PREVIEW_BYTES;
  const { text, isBinary } = readable(bytes.subarray(0, PREVIEW_BYTES), isCut);
  return html`
    <tr>
      <th scope="row"><${Name} text=${message.topic} /></th>
      <td class="preview">${isBinary && html`<span class="soft">binary </span>`}<code>${isCut ? `${text} …` : text}</code></td>
      <td data-label="from"><${Name} text=${message.origin || "the broker"} /></td>
      <td class="short" title="${time(message.at_ms)}, QoS ${message.qos}, ${size(message.payload_bytes)}">${TIME_OF_DAY.format(message.at_ms)}${message.retain && ", retain"}</td>
      <td class="actions"><${LoadedPayload} ...${message} bytes=${bytes} tabindex=${isStill ? 0 : -1} /></td>
    </tr>`;
}

/** isStill: Tab reaches a row only if the rows do not move. Otherwise the focus would never get past them. */
const Row = ({ row, isStill }) => useMemo(
  () => row.gap ? html`<tr><td colspan="5" class="warning">${row.gap}</td></tr>` : messageRow(row, isStill),
  [row, isStill],
);

const Rows = ({ rows, isStill }) => useMemo(() => html`
  <div class="live" tabindex="0" role="group" aria-label="The newest messages">
    <table>
      <thead><tr>${["Topic", "Payload", "From", "Time"].map((title) => html`<th scope="col">${title}</th>`)}<td></td></tr></thead>
      <tbody>${rows.map((row) => html`<${Row} key=${row.key} row=${row} isStill=${isStill} />`)}</tbody>
    </table>
  </div>`, [rows, isStill]);

function Progress({ filter, isRunning, isOpen, paused, total, skipped, outages, outageAt }) {
  const verb = isOpen ? "Watching" : isRunning ? "Waiting to watch" : "Stopped watching";
  const counted = paused
    ? `Paused, with ${plural(total - paused.total, "newer message")}`
    : `${plural(total, "message")}${isRunning ? " so far" : ""}${total > ROWS ? `, of which the newest ${count(ROWS)} are shown` : ""}`;
  return html`
    <p class="soft progress">
      ${verb} <code>${filter}</code>. ${counted}.
      ${skipped > 0 && html` <span class="warning">${plural(skipped, "message")} came too fast, and ${skipped === 1 ? "was" : "were"} skipped.</span>`}
      ${outages > 0 && html` <span class="warning">The connection was lost ${outages > 1 ? `${count(outages)} times, last ` : ""}on ${time(outageAt)}, so messages may be missing.</span>`}
    </p>`;
}

/** watch: See useWatch. */
export function Live({ watch }) {
  const [state, setState] = useState(watch.state);
  const field = useRef();
  useLayoutEffect(() => {
    field.current.value = watch.state.filter ?? "";
    watch.onChange = setState;
    return () => { watch.onChange = () => {}; };
  }, []);
  const { filter, isRunning, isOpen, paused, outages, failure } = state;
  const { rows } = paused ?? state;
  const submit = (event) => {
    event.preventDefault();
    watch.start(field.current.value.trim() || "#");
  };
  const stop = ({ currentTarget: button }) => {
    button.form.querySelector("button").focus(); // a disabled button would lose the keyboard's focus
    watch.stop();
  };
  return html`
    <section aria-labelledby="live">
      <div class="head">
        <h2 id="live">Live messages</h2>
        <form class="ask" onSubmit=${submit}>
          <input name="live_filter" placeholder="Topic filter, or # for all" aria-label="Topic filter of live messages" ref=${field} />
          <button>Watch</button>
          <button type="button" class="pause" disabled=${!isRunning} onClick=${() => watch.togglePause()}>${paused ? "Resume" : "Pause"}</button>
          <button type="button" disabled=${!isRunning} onClick=${stop}>Stop</button>
        </form>
      </div>
      <p role="status" class="warning"><${Sentence} text=${failure ?? ""} /></p>
      ${(isOpen || outages > 0 || rows.length > 0) && html`<${Progress} ...${state} />`}
      ${isOpen && filter.startsWith("$events/") && html`<p class="soft progress">Most events are published only while a client, handler or sink subscribes to them. A watch is no subscriber.</p>`}
      ${(isOpen || rows.length > 0) && html`<${Rows} rows=${rows} isStill=${Boolean(paused) || !isRunning} />`}
    </section>`;
}
