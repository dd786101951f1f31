// The watch of live messages. It belongs to the dashboard, so that it continues in other views.

import { useEffect, useState } from "./vendor/hooks.js";
import { brokerTime, liveBatches, NO_ANSWER, pause, RETRY_MS } from "./api.js";
import { plural } from "./format.js";

export const ROWS = 100;
const NOT_FOUND = 404;

/** The fields of `state`:
    filter: The topic filter, once a watch has started.
    isRunning, isOpen: Whether the watch is wanted, and whether the broker answers it.
    rows: The newest rows. A row is a message, or a `gap` with a sentence.
    total, skipped: How many messages there were, and how many of those never reached the page.
    outages, outageAt: How often the connection was lost, and the last time.
    paused: The `rows` and `total` at the pause, or null. */
class Watch {
  state = { rows: [], total: 0 };
  onChange = () => {};
  #ending = new AbortController();
  #lastKey = 0;

  start(filter) {
    this.#ending.abort();
    this.#ending = new AbortController();
    this.state = { filter, rows: [], total: 0, skipped: 0, outages: 0 };
    this.#set({ isRunning: true });
    this.#run(this.#ending.signal);
  }

  /** The rows on the screen stay. */
  stop() {
    this.#ending.abort();
    this.#set({ ...this.state.paused, paused: null, isRunning: false, isOpen: false, failure: "" });
  }

  togglePause() {
    const { rows, total, paused } = this.state;
    this.#set({ paused: paused ? null : { rows, total } });
  }

  #set(changes) {
    this.state = { ...this.state, ...changes };
    this.onChange(this.state);
  }

  #rowsWith(added) {
    return [...added.map((row) => ({ ...row, key: ++this.#lastKey })).reverse(), ...this.state.rows].slice(0, ROWS);
  }

  #add({ skipped, messages }) {
    const gaps = skipped > 0 ? [{ gap: `The page cannot keep up, and has skipped ${plural(skipped, "message")}.` }] : [];
    const total = this.state.total + skipped + messages.length;
    if (this.state.isOpen && total === this.state.total) return;
    this.#set({ rows: this.#rowsWith([...gaps, ...messages]), total, skipped: this.state.skipped + skipped, isOpen: true, failure: "" });
  }

  async #run(ending) {
    for (; !ending.aborted; await pause(RETRY_MS)) {
      try {
        for await (const batch of liveBatches(this.state.filter, ending)) this.#add(batch);
      } catch (error) {
        if (ending.aborted) return;
        const hasEnded = this.state.isOpen && error.code === NOT_FOUND; // as after a quick restart
        if (this.state.isOpen) {
          const rows = this.#rowsWith([{ gap: "The connection was lost, so messages may be missing here." }]);
          this.#set({ rows, outages: this.state.outages + 1, outageAt: brokerTime(), isOpen: false });
        }
        if (hasEnded) continue;
        if (error.code < 500) this.stop();
        this.#set({ failure: error.isRefusal ? error.message : NO_ANSWER });
      }
    }
  }
}

/** Return a watch that ends with the calling component. */
export function useWatch() {
  const [watch] = useState(() => new Watch());
  useEffect(() => () => watch.stop(), []);
  return watch;
}
