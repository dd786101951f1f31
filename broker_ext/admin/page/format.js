// Formats numbers, sizes and times.

const UNITS = ["B", "kB", "MB", "GB", "TB"];

export const count = (number) => number.toLocaleString("en");
export const plural = (number, one, many = `${one}s`) => `${count(number)} ${number === 1 ? one : many}`;

export const compact = (number) => number.toLocaleString("en", { notation: "compact" });

export function size(bytes) {
  const unit = Math.min(Math.floor(Math.log10(Math.max(bytes, 1)) / 3), UNITS.length - 1);
  const amount = bytes / 1000 ** unit;
  return `${amount.toFixed(unit && amount < 10 ? 1 : 0)} ${UNITS[unit]}`;
}

export function rate(number) {
  return number < 10 ? String(Math.round(number * 10) / 10) : count(Math.round(number));
}

/** Format milliseconds in the largest unit that fits. A few hours or days have a decimal.
    round: Math.floor for a lower bound. */
export function duration(ms, round = Math.round) {
  const seconds = Math.max(ms, 0) / 1000;
  for (const [unit, length] of [["d", 86400], ["h", 3600], ["min", 60]]) {
    const steps = length > 60 && seconds < 10 * length ? 10 : 1;
    if (seconds >= 1.9 * length) return `${round(seconds * steps / length) / steps} ${unit}`;
  }
  return `${Math.floor(seconds)} s`;
}

/** Format the hour and the minute, for an axis. */
export const clock = (ms) => new Date(ms).toLocaleTimeString("en-GB", { hour: "2-digit", minute: "2-digit" });

/** Format a time that commands accept. It names the zone, because the server may be in another. */
export const time = (ms) => new Date(ms).toLocaleString("en-GB", {
  month: "short", day: "numeric", hour: "2-digit", minute: "2-digit", second: "2-digit",
  timeZoneName: "shortOffset",
});
