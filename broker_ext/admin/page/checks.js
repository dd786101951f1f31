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

/** Return a headline for each check that adds something to the page.

    shown: The kinds of problem, and the names of checks, that other headlines show in more detail. */
export function checkHeadlines(checks, shown) {
  const isNews = ({ name, state, problems = [name] }) => state !== "ok" && problems.some((one) => !shown.includes(one));
  return checks.filter(isNews).map(({ name, state, reason, shard }) => {
    const subject = name[0].toUpperCase() + name.slice(1) + (shard === undefined ? "" : ` of shard ${shard}`);
    // The store only warns while publishers wait, because a restart would not help.
    const isStopped = state === "failing" || name === "store";
    const { section, advice } = GUIDES[name] ?? {};
    return {
      name,
      advice,
      isStopped,
      isOutage: ADMISSION.has(name),
      tone: isStopped ? "loss" : "warning",
      text: html`${section ? html`<a href="#${section}">${subject}</a>` : subject}: <${Sentence} text="${reason}." />`,
    };
  });
}
