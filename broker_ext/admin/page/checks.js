// The health checks that are not ok.

import { html, Sentence } from "./markup.js";

/** While one of these checks warns, clients may not get in. */
const ADMISSION = new Set(["listeners", "logins", "tokens"]);

/** The checks that have a `section` on the page, with `advice`. */
const GUIDES = {
  commands: {
    section: "commands",
    advice: "Recall the commands of devices that will not return, or raise the limit. See `amqtt-durable docs commands`.",
  },
};

/** The end of a reason's first sentence, or the colon before what the operator should do. */
const BEFORE_ADVICE = /\. (?=[A-Z`])|: (?=(?:see|raise|run) |`amqtt-durable |the log says )/;

const capital = (text) => text[0].toUpperCase() + text.slice(1);

/** Split a check's reason into one sentence and its advice, which may be undefined. */
function sentencesOf(reason) {
  const found = BEFORE_ADVICE.exec(reason);
  return found ? [reason.slice(0, found.index), `${capital(reason.slice(found.index + found[0].length))}.`] : [reason];
}

/** Return a headline for each check that adds something to the page.

    shown: The kinds of problem, and the names of checks, that other headlines show in more detail. */
export function checkHeadlines(checks, shown) {
  const isNews = ({ name, state, problems = [name] }) => state !== "ok" && problems.some((one) => !shown.includes(one));
  return checks.filter(isNews).map(({ name, state, reason, shard }) => {
    const subject = capital(name) + (shard === undefined ? "" : ` of shard ${shard}`);
    // The store only warns while publishers wait, because a restart would not help.
    const isStopped = state === "failing" || name === "store";
    const { section, advice } = GUIDES[name] ?? {};
    const [finding, rest] = sentencesOf(reason);
    return {
      name,
      advice: [rest, advice].filter(Boolean).join(" "),
      isStopped,
      isOutage: ADMISSION.has(name),
      tone: isStopped ? "loss" : "warning",
      text: html`${section ? html`<a href="#${section}">${subject}</a>` : subject}: <${Sentence} text="${finding}." />`,
    };
  });
}
