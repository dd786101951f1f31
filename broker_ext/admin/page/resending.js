// Sends dead letters again, and reports what has become of them.

import { useRef, useState } from "./vendor/hooks.js";
import { ask, brokerTime, change, changing, pause } from "./api.js";
import { count, time } from "./format.js";
import { html } from "./markup.js";
import { announce } from "./notices.js";

const SENT_AT_ONCE = 100;
const ASKED_AT_ONCE = 500;
const FOLLOW_MS = 1000;
const FOLLOW_MS_MAX = 60000;
export const ACTOR = "the page";
export const CLIENTS = "$sessions";

/** The keys of `outbox_outcomes`. The outbox does not learn what a client or bridge does with a message. */
const OUTCOMES = {
  delivered: "delivered",
  handed_over: "handed to the receiver, which can still refuse",
  dead: "failed again",
  other: "expired, superseded or deleted",
};

export const receiverOf = (queue) => queue === CLIENTS ? "clients and bridges" : queue;

export const chunks = (items, size) => Array.from({ length: Math.ceil(items.length / size) }, (_, i) => items.slice(i * size, (i + 1) * size));

const inArrivalOrder = (letters) => letters.toSorted((a, b) => a.arrival_order.localeCompare(b.arrival_order));

/** pending: The ids of the new messages that have no outcome yet.
    foreign: The letters that were skipped, because the sink's present account has had no filter for them. */
const newRun = (pending = []) => ({ pending, foreign: [], queued: 0, outdated: 0, refused: 0, delivered: 0, handed_over: 0, dead: 0, other: 0 });

/** Queue dead letters again, as `outbox reissue --all` does.
    run: Gets the counts.
    onProgress: Is called after each request. */
async function sendMany(letters, foreign, run, onProgress) {
  run.total = letters.length;
  await changing(async () => {
    for (const some of chunks(inArrivalOrder(letters), SENT_AT_ONCE)) {
      run.unanswered = some.length;
      const { reissued, refused } = await ask("outbox_reissue_many", { message_ids: some.map(({ id }) => id), actor: ACTOR, skip_outdated: true, foreign })
        .catch((error) => {
          if (error.isRefusal && error.code < 500) run.unanswered = 0;
          throw error;
        });
      run.unanswered = 0;
      run.queued += reissued.length;
      run.pending.push(...reissued.map(({ new_id }) => new_id));
      for (const { message_id, skipped, error } of refused) {
        if (skipped === "foreign") run.foreign.push(some.find(({ id }) => id === message_id));
        else if (skipped) run.outdated += 1;
        else Object.assign(run, { refused: run.refused + 1, refusal: error });
      }
      onProgress();
    }
  });
}

/** Ask what has become of the queued messages, more and more rarely, until none is pending or a newer run replaces this one. */
async function follow(run, onProgress) {
  for (let pauseMs = FOLLOW_MS; run.pending.length > 0 && !run.isReplaced; pauseMs = Math.min(1.5 * pauseMs, FOLLOW_MS_MAX)) {
    await pause(pauseMs);
    const parts = chunks(run.pending, ASKED_AT_ONCE);
    for (const [i, message_ids] of parts.entries()) {
      const outcomes = await ask("outbox_outcomes", { message_ids }).catch(() => null); // the headline reports an outage
      if (!outcomes || outcomes.pending.length === message_ids.length) break; // the later ones wait behind these
      parts[i] = outcomes.pending;
      for (const key of Object.keys(OUTCOMES)) run[key] += outcomes[key];
      pauseMs = FOLLOW_MS;
    }
    run.pending = parts.flat();
    onProgress();
  }
}

const singleRuns = [];
const FOLLOWED_MAX = 3; // as many as there are notices

/** Queue one dead letter again, and announce what becomes of it.
    name: Names the letter in a sentence. */
export async function sendOne(letter, name) {
  const { new_id } = await change("outbox_reissue", { message_id: letter.id, actor: ACTOR });
  const result = (outcome) => html`Queued ${name} again: <bdi>${outcome}</bdi>.`;
  const update = announce(result("waiting"));
  const run = newRun([new_id]);
  if (singleRuns.push(run) > FOLLOWED_MAX) singleRuns.shift().isReplaced = true;
  follow(run, async () => {
    const outcome = Object.keys(OUTCOMES).find((key) => run[key] > 0);
    if (!outcome) return;
    const { said } = outcome === "dead" ? await ask("outbox_show", { message_id: new_id }).catch(() => ({})) : {};
    update(result(said ? `${OUTCOMES.dead} (${said})` : OUTCOMES[outcome]));
  });
}

/** Say what a run has done. A result has its time, because newer dead letters may appear below it. */
function progressOf(run) {
  const outcomes = [...Object.entries(OUTCOMES).map(([key, words]) => [run[key], words]), [run.pending.length, "waiting"]]
    .filter(([messages]) => messages > 0).map(([messages, words]) => `${count(messages)} ${words}`).join(", ");
  return run.total === undefined ? "" : [
    `Queued ${count(run.queued)} of ${count(run.total)} again${outcomes && `: ${outcomes}`}.`,
    run.outdated > 0 && `Skipped ${count(run.outdated)} as expired or superseded.`,
    run.foreign.length > 0 && `Skipped ${count(run.foreign.length)} for which the present account has had no filter.`,
    run.refused > 0 && `The broker refused ${count(run.refused)}: ${run.refusal}.`,
    run.isInterrupted && `Interrupted at ${time(run.endedAt)}.`,
    run.isInterrupted && run.unanswered > 0 && `Another ${count(run.unanswered)} may have been queued.`,
    !run.isInterrupted && run.endedAt > 0 && `Queued at ${time(run.endedAt)}.`,
  ].filter(Boolean).join(" ");
}

/** Keep the progress of bulk resends, which outlasts a view.
    Returns `start`, and `runs`: a Map from each queue to its latest run, which has `text`, `foreign` and `isRunning`. */
export function useResending() {
  const runs = useRef(new Map()).current;
  const [, setChanges] = useState(0);
  /** letters: An array, or a promise of one.
      foreign: Also send the letters for which the sink's present account has had no filter. */
  const start = async (queue, letters, foreign = false) => {
    const run = { ...newRun(), isRunning: true, text: "" };
    const update = () => {
      run.text = progressOf(run);
      setChanges((changes) => changes + 1);
    };
    if (runs.has(queue)) runs.get(queue).isReplaced = true;
    runs.set(queue, run);
    update();
    try {
      await sendMany(await letters, foreign, run, update);
    } catch (error) {
      run.isInterrupted = true;
      throw error;
    } finally {
      Object.assign(run, { isRunning: false, endedAt: brokerTime() });
      update();
      follow(run, update);
    }
  };
  return { runs, start };
}

/** The progress of the runs that have no list of dead letters on the page.
    isShown: Gets a queue and its run. */
export const Resending = ({ runs, isShown }) => html`
  <div role="status">${[...runs].filter(([queue, run]) => run.text && isShown(queue, run)).map(([queue, run]) => html`
    <p key=${queue} class="soft">Dead letters for <bdi>${receiverOf(queue)}</bdi>: ${run.text}</p>`)}
  </div>`;
