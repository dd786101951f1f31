// Small charts of the last hour.

import { html, useEffect, useRef } from "./vendor/preact.js";

const HEIGHT = 56;
const RANGE_MIN_S = 600;
const dark = matchMedia("(prefers-color-scheme: dark)");

/** times: The times of the values, in milliseconds.
    lines: Each line has `values`, and a `color` that names a CSS variable.
    isBars: Bars suit rare events better than a line. */
export function Chart({ times, lines, label, isBars }) {
  const place = useRef();
  const chart = useRef();
  const data = [times.map((ms) => ms / 1000), ...lines.map((line) => line.values)];

  useEffect(() => {
    const make = () => {
      const style = getComputedStyle(place.current);
      chart.current?.destroy();
      chart.current = new uPlot({
        width: place.current.clientWidth,
        height: HEIGHT,
        padding: [4, 0, 1, 0],
        cursor: { show: false },
        legend: { show: false },
        axes: [{ show: false }, { show: false }],
        scales: {
          x: { range: (_, first, last) => [Math.min(first, last - RANGE_MIN_S), last] },
          y: { range: (_, __, high) => [0, high > 0 ? high : 1] },
        },
        series: [{}, ...lines.map(({ color }) => ({
          stroke: style.getPropertyValue(color),
          fill: `color-mix(in srgb, ${style.getPropertyValue(color)} ${isBars ? 100 : 12}%, transparent)`,
          width: isBars ? 0 : 1.5,
          paths: isBars ? uPlot.paths.bars({ size: [1, 3, 2] }) : undefined,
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
  useEffect(() => chart.current.setData(data), [times]);

  return html`<div class="chart" ref=${place} role="img" aria-label=${label}></div>`;
}
