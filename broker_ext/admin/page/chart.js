// Small charts of the last hour.

import { useEffect, useLayoutEffect, useRef } from "./vendor/hooks.js";
import { clock } from "./format.js";
import { html } from "./markup.js";

const HEIGHT = 110;
const RANGE_MIN_S = 600;
const BAR_MARGIN_S = 30;
const TIME_STEPS_S = [60, 120, 300, 600, 900, 1200, 1800, 3600];
const dark = matchMedia("(prefers-color-scheme: dark)");

/** Return the ends of the time axis. It ends with the last value, or now if there is none. */
function timeRange(seconds, margin) {
  const last = seconds.at(-1) ?? Date.now() / 1000;
  return [Math.min(seconds[0] ?? last, last - RANGE_MIN_S) - margin, last + margin];
}

/** Return the top of the vertical axis: a round number whose half is round, too. */
function ceiling(high) {
  const magnitude = 10 ** Math.floor(Math.log10(Math.max(high, 1)));
  return magnitude * [2, 4, 6, 8, 10].find((step) => step * magnitude >= high);
}

/** times: The times of the values, in milliseconds.
    lines: Each line has `values`, and a `color` that names a CSS variable.
    format: Formats a value for the vertical axis.
    isBars: Bars suit rare events better than a line. */
export function Chart({ times, lines, format, label, isBars }) {
  const place = useRef();
  const chart = useRef();
  const data = [times.map((ms) => ms / 1000), ...lines.map((line) => line.values)];

  useLayoutEffect(() => { // a plain effect would still observe the element after its removal
    const make = () => {
      const style = getComputedStyle(place.current);
      const axis = { stroke: style.getPropertyValue("--soft"), font: `11px ${style.fontFamily}`, ticks: { show: false }, gap: 4 };
      chart.current?.destroy();
      chart.current = new uPlot({
        width: place.current.clientWidth,
        height: HEIGHT,
        padding: [8, 16, 0, 0],
        cursor: { show: false },
        legend: { show: false },
        axes: [
          { ...axis, size: 24, gap: 8, space: 50, incrs: TIME_STEPS_S, grid: { show: false }, values: (_, seconds) => seconds.map((s) => clock(s * 1000)) },
          {
            ...axis,
            size: 52,
            grid: { stroke: style.getPropertyValue("--line"), width: 1 },
            splits: (_, __, ___, top) => [0, top / 2, top],
            values: (_, values) => values.map((value) => value ? format(value) : "0"),
          },
        ],
        scales: {
          x: { range: ({ data: [seconds] }) => timeRange(seconds, isBars ? BAR_MARGIN_S : 0) },
          y: { range: (_, __, high) => [0, ceiling(high ?? 0)] },
        },
        series: [{}, ...lines.map(({ color }) => ({
          stroke: style.getPropertyValue(color),
          fill: `color-mix(in srgb, ${style.getPropertyValue(color)} ${isBars ? 100 : 12}%, transparent)`,
          width: isBars ? 0 : 1.5,
          paths: isBars ? uPlot.paths.bars({ size: [0.6, 8, 2] }) : undefined,
          points: { show: false },
        }))],
      }, data, place.current);
    };
    make();
    const resized = new ResizeObserver(() => (
      chart.current.setSize({ width: place.current.clientWidth, height: HEIGHT })
    ));
    resized.observe(place.current);
    dark.addEventListener("change", make);
    return () => {
      resized.disconnect();
      dark.removeEventListener("change", make);
      chart.current.destroy();
    };
  }, []);
  useEffect(() => { chart.current.setData(data); }, [times]);

  return html`<div class="chart" ref=${place} role="img" aria-label=${label}></div>`;
}
