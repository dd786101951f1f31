// The traffic and the size of the history in the last hour.

import { Chart } from "./chart.js";
import { compact, count, rate, size } from "./format.js";
import { html } from "./markup.js";

const STEP_S = 10; // between two samples of the broker

/** Sum the values of each minute. Returns [minute, sum] pairs. */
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
  const line = (values, format) => ({ times, format, lines: [{ values, color: "--accent" }] });
  const flow = (name, values) => [name, `${rate((values.at(-1) ?? 0) / STEP_S)}/s`, line(values.map((value) => value / STEP_S), (value) => `${compact(value)}/s`)];
  const back = byMinute(times, resumed.map((value, i) => value + unchecked[i]));
  const lost = sum(reset);
  const charts = [
    flow("Published", published),
    flow("Delivered", delivered),
    ["Resumed", html`${count(sum(back.map(([, value]) => value)))}${lost > 0 && html`, <span class="loss">${count(lost)} reset</span>`}`, {
      isBars: true,
      format: (value) => `${compact(value)}/min`,
      times: back.map(([minute]) => minute),
      lines: [
        { values: back.map(([, value]) => value), color: "--accent" },
        { values: byMinute(times, reset).map(([, value]) => value), color: "--loss" },
      ],
    }],
    ["History", size(stored), line(bytes, size)],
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
