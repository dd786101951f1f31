// The status line with the backlogs at risk, the size of the history, and the last hour.

import { html } from "./vendor/preact.js";
import { Age } from "./age.js";
import { Chart } from "./chart.js";
import { count, rate, size, plural, duration } from "./format.js";

function link(id, queues) {
  if (queues.some((one) => one.queue === id)) return "#sinks";
  return id.startsWith("$share/") ? "#losses" : `#session/${encodeURIComponent(id)}`;
}

const To = ({ id, queues = [], others = 0 }) => html`<a href=${link(id, queues)}>${id}</a>${others > 0 && ` and ${plural(others, "other")}`}`;

/** Yield a sentence for each loss, past or coming. */
function* troubles({ history, losses: { last, next, near_limit: near }, queues }, now) {
  if (!history.writing) yield "The store cannot write. Nothing is being acknowledged.";
  if (last.client_id) yield html`<${To} id=${last.client_id} queues=${queues} others=${last.others} /> lost messages.`;
  if (next.client_id) yield html`<${To} id=${next.client_id} queues=${queues} /> loses messages in ${duration(next.at_ms - now)}${next.others > 0 && `, ${plural(next.others, "other")} later`}.`;
  if (near) {
    const amount = near.limit.endsWith("bytes") ? size : count;
    yield html`<${To} id=${near.client_id} queues=${queues} others=${near.others} /> at risk: ${near.limit} is at ${amount(near.used)} of ${amount(near.maximum)}.`;
  }
  for (const { queue, trouble, backlog } of queues) {
    if (trouble) yield html`<a href="#sinks">${queue}</a> cannot deliver: ${plural(backlog, "message")} queued.`;
  }
}

export function Status({ history, losses, queues = [], cluster, figures, at_ms: now, isReachable }) {
  if (!isReachable) return html`<section class="need"><p class="verdict loss" role="status">The broker is not responding.</p></section>`;
  if (cluster && !history) {
    const sentence = cluster.owner ? `Standby. ${cluster.owner} owns the sessions.` : "No node owns the sessions.";
    return html`<section class="need"><p class="verdict ${cluster.owner ? "" : "loss"}" role="status">${sentence}</p></section>`;
  }
  if (!history || (!losses && history.writing)) return html`<section class="need"><p class="verdict" role="status">Loading ...</p></section>`;
  const [worst, ...others] = troubles({ history, queues, losses: losses ?? { last: {}, next: {} } }, now);
  const share = history.bytes_max ? Math.min(history.bytes / history.bytes_max, 1) : 0;
  const dead = queues.reduce((sum, queue) => sum + queue.dead, 0);
  const dropped = Object.values(losses?.dropped ?? {}).reduce((sum, messages) => sum + messages, 0);
  const facts = [
    figures && plural(figures.connections, "connection"),
    history.bytes_max ? `${size(history.bytes)} of ${size(history.bytes_max)}` : size(history.bytes),
    history.full_ms > 0 && `full in ${duration(history.full_ms - now)}`,
    losses?.largest && html`largest backlog: <${To} id=${losses.largest} />`,
    dropped > 0 && html`<a href="#losses">${plural(dropped, "message")} dropped</a>`,
    dead > 0 && html`<a href="#letters">${plural(dead, "dead letter")}</a>`,
  ].filter(Boolean);
  return html`
    <section class="need">
      <div role="status">
        <p class="verdict ${worst ? "loss" : ""}">${worst ?? "No backlog is at risk."}</p>
        ${others.map((sentence) => html`<p class="also loss">${sentence}</p>`)}
      </div>
      <meter value=${share} max="1" aria-label="History against max_bytes">${Math.round(share * 100)} %</meter>
      <p class="facts">${facts.map((fact) => html`<span>${fact}</span>`)}</p>
      ${losses && html`<${Age} what="Backlogs" at_ms=${losses.counted_ms} now=${now} />`}
    </section>`;
}

const STEP_S = 10; // between two samples of the broker

/** Sums of each minute. */
function byMinute(times, values) {
  const sums = new Map();
  times.forEach((ms, i) => {
    const minute = Math.floor(ms / 60000) * 60000;
    sums.set(minute, (sums.get(minute) ?? 0) + values[i]);
  });
  return [...sums.keys()].map((minute) => [minute, sums.get(minute)]);
}

export function Hour({ at_ms: times, published, delivered, resumed, unchecked, reset, bytes, size: stored }) {
  const sum = (values) => values.reduce((a, b) => a + b, 0);
  const line = (values) => ({ times, lines: [{ values, color: "--accent" }] });
  const flow = (name, values) => [name, `${rate((values.at(-1) ?? 0) / STEP_S)}/s`, line(values)];
  const back = byMinute(times, resumed.map((value, i) => value + unchecked[i]));
  const lost = sum(reset);
  const charts = [
    flow("Published", published),
    flow("Delivered", delivered),
    ["Resumed", html`${count(sum(back.map(([, value]) => value)))}${lost > 0 && html`, <span class="loss">${count(lost)} reset</span>`}`, {
      isBars: true,
      times: back.map(([minute]) => minute),
      lines: [
        { values: back.map(([, value]) => value), color: "--accent" },
        { values: byMinute(times, reset).map(([, value]) => value), color: "--loss" },
      ],
    }],
    ["History", size(stored), line(bytes)],
  ];
  return html`
    <section aria-labelledby="hour">
      <h2 id="hour">The last hour</h2>
      <div class="charts">
        ${charts.map(([name, value, chart]) => html`
          <figure key=${name}>
            <figcaption><span>${name}</span> <strong>${value}</strong></figcaption>
            <${Chart} ...${chart} label="${name} in the last hour" />
          </figure>`)}
      </div>
    </section>`;
}
