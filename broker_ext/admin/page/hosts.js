// The hosts that have run an attached handler, and how to repeat their messages.

import { time } from "./format.js";
import { html, quoted, Sentence } from "./markup.js";
import { useCurrent } from "./paging.js";
import { Head } from "./payload.js";

export const hostName = (host, address) => host ? `${host} (${address})` : "the broker's host";

/** A host may have got a backlog, so a replay begins at its oldest message, and not when it got the handler. */
async function replayOf(ask, handler, { oldest_ms, until_ms }) {
  if (!oldest_ms) return "It has got no message.";
  try {
    const { has_messages, missing } = await ask("replay_preview", { handler, since_ms: oldest_ms, until_ms });
    const command = `amqtt-durable replay ${quoted(handler)} --since ${new Date(oldest_ms).toISOString()}`;
    if (!has_messages) return `Its messages cannot be repeated: ${missing || "the history has none with QoS 1 or 2"}.`;
    return missing ? `Some of its messages may be missing: ${missing}. To repeat the others: \`${command} --partial\`` : `To repeat its messages: \`${command}\``;
  } catch (error) {
    if (!(error.code < 500)) throw error;
    return `Its messages cannot be repeated: ${error.message}.`;
  }
}

export function Hosts({ name, turns }) {
  const { value: replays = [], failure } = useCurrent(async (ask) => {
    const found = [];
    for (const turn of turns) found.push(await replayOf(ask, name, turn));
    return found;
  }, []);
  return html`
    <${Head} title="Hosts of ${name}" />
    <p class="soft">Newest first. A program reports its own host name.</p>
    <p role="status" class="warning">${failure}</p>
    <ul>${turns.map((turn, i) => html`
      <li>
        <strong><bdi>${hostName(turn.host, turn.address)}</bdi></strong>
        ${turn.until_ms > 0 ? ` from ${time(turn.since_ms)} to ${time(turn.until_ms)}` : ` since ${time(turn.since_ms)}`}
        <p class="soft"><${Sentence} text=${replays[i] ?? ""} /></p>
      </li>`)}
    </ul>`;
}
