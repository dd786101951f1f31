// The commands that programs have sent to devices.

import { useEffect, useState } from "./vendor/hooks.js";
import { Action } from "./action.js";
import { change } from "./api.js";
import { Dialog } from "./dialog.js";
import { count, duration, plural, time } from "./format.js";
import { html, Name } from "./markup.js";
import { leaveCommand } from "./navigation.js";
import { announce } from "./notices.js";
import { Listing, useCurrent, useList } from "./paging.js";
import { Fetched, Head } from "./payload.js";
import { ClientName } from "./problems.js";
import { Search } from "./search.js";

const PAGE = 10;
const BRIEF = 5;
const BATCH_MS = 1000; // the messages of one commit share their time
const STATES = ["pending", "scheduled", "queued", "sent", "delivered", "dropped", "unknown"];
const TONES = { dropped: "loss", unknown: "warning" };
const ORDINARY = ["scheduled", "queued", "sent", "cancelled"];

const toneOf = ({ state, reason }) => ORDINARY.includes(reason) ? "" : TONES[state] ?? (state === "pending" ? "warning" : "");
const State = (one) => html`<span class=${toneOf(one)}>${one.state}</span> <p class="soft">${one.text}</p>`;

/** A command of 3.2.0 has only its due time. */
const acceptedAt = ({ accepted_ms, due_ms }) => accepted_ms || due_ms;

/** Each request returns the newest of the commands that it has read, so the page merges them. */
function useCommands(query, step) {
  const isExact = ({ id }) => id === query.search;
  const sorted = (rows) => rows.toSorted((a, b) => isExact(b) - isExact(a) || acceptedAt(b) - acceptedAt(a));
  return useList("commands", { ...query, newest: true }, step, { sorted });
}

/** Say where a search has stopped, if it has not read all commands. */
const stopOf = (list) => !list.isStopped ? undefined : html`
  <p class="soft">
    Searched ${plural(list.searched, "command")}${list.page.stopped_at_ms > 0 && `, back to those that expire on ${time(list.page.stopped_at_ms)}`}. Newer ones may be missing.
    ${" "}<button class="plain" onClick=${list.showMore}>Search further</button>
  </p>`;

function Facts({ command }) {
  const { id, device, topic, response_topic, accepted_ms, due_ms, sent_ms, ended_ms, expires_ms } = command;
  const times = { Accepted: accepted_ms, Due: due_ms > accepted_ms && due_ms, Sent: sent_ms, Ended: ended_ms, Expires: expires_ms };
  const facts = [
    ["Id", id], ["Device", device], ["State", html`<${State} ...${command} />`], ["Topic", topic], ["Response topic", response_topic],
    ...Object.entries(times).map(([name, ms]) => [name, ms > 0 && time(ms)]),
  ];
  return html`
    <dl>${facts.filter(([, value]) => value).map(([name, value]) => html`<dt>${name}</dt><dd>${value}</dd>`)}</dl>
    ${command.payload_bytes !== null && html`<h3>Payload</h3><${Fetched} operation="command_show" request=${{ id }} />`}
    ${command.reply_bytes !== null && html`<h3>Reply</h3><${Fetched} operation="reply_show" request=${{ id }} />`}`;
}

/** A dialog with everything about one command, kept current. */
export function Command({ id }) {
  const { value, failure } = useCurrent((ask) => ask("commands", { id }), [id]);
  const [command] = value?.commands ?? [];
  return html`
    <${Dialog} class="small payload" aria-label="Command" onClose=${leaveCommand}>
      <${Head} title="Command" />
      <p role="status" class="warning">${failure}</p>
      ${command ? html`<${Facts} command=${command} />` : value && html`<p>The broker knows no command with the id <bdi>${id}</bdi>, or has forgotten it.</p>`}
    <//>`;
}

const DetailsLink = ({ id }) => html`<a class="plain" href="#command/${encodeURIComponent(id)}">Details</a>`;

const recalling = ({ id, device }) => ({
  title: html`Recall the command <bdi>${id}</bdi>?`,
  loss: html`<bdi>${device}</bdi> will never get this command, and a repeat of its id will do nothing.`,
});

async function recall({ id, device }) {
  const { recalled, command } = await change("command_recall", { id });
  if (!command) throw new Error("The broker has forgotten the command.");
  if (!recalled) throw Object.assign(new Error(command.text), { title: "It is too late for a recall" });
  announce(html`Recalled <bdi>${id}</bdi>. <bdi>${device}</bdi> will never get it.`);
}

const recallingAll = (device) => ({
  title: html`Recall all commands of <bdi>${device}</bdi>?`,
  loss: "The device will never get its scheduled and queued commands, including those that the search hides.",
});

async function recallAll(device) {
  const { recalled, too_late } = await change("command_recall_all", { device });
  announce(html`Recalled ${plural(recalled, "command")} of <bdi>${device}</bdi>.${too_late > 0 && ` It is too late for ${count(too_late)}, which the device may already have.`}`);
}

/** asked: The device that a link names. Only its first value counts. */
export function Commands({ asked, now }) {
  const [query, setQuery] = useState({ device: asked || undefined });
  const list = useCommands(query, PAGE);
  const search = (typed) => setQuery({ search: typed.command_id, device: typed.command_device || undefined, state: typed.command_state || undefined });
  const empty = list.isStopped ? "No match so far." : Object.values(query).some(Boolean) ? "No command matches." : "The broker knows no command.";
  return html`
    <section aria-labelledby="commands">
      <div class="head">
        <h2 id="commands">Commands</h2>
        <${Search} onSearch=${search}>
          <input name="command_id" type="search" placeholder="Part of an id" aria-label="Part of a command id" />
          <input name="command_device" type="search" placeholder="Exact client id" aria-label="Device" defaultValue=${asked} />
          <select name="command_state" aria-label="State of commands">
            <option value="">Any state</option>
            ${STATES.map((state) => html`<option>${state}</option>`)}
          </select>
        <//>
      </div>
      <${Listing} list=${list} now=${now} empty=${empty} more=${stopOf(list)}>
        <table class="explained">
          <thead><tr><th scope="col">Id</th><th scope="col">Device</th><th scope="col">State</th><th scope="col">Accepted</th><td></td></tr></thead>
          <tbody>${list.rows.map((one) => html`
            <tr key=${one.id}>
              <th scope="row"><${Name} text=${one.id} /></th>
              <td data-label="device">${one.device && html`<${ClientName} id=${one.device} />`}</td>
              <td><${State} ...${one} /></td>
              <td class="short" data-label="accepted">${one.accepted_ms > 0 && html`<span title=${time(one.accepted_ms)}>${duration(now - one.accepted_ms)} ago</span>`}</td>
              <td class="actions">
                <${DetailsLink} ...${one} />
                ${one.can_recall && html`<${Action} run=${() => recall(one)} question=${recalling(one)}>Recall<//>`}
              </td>
            </tr>`)}</tbody>
        </table>
      <//>
      ${query.device && list.rows.some((one) => one.can_recall) && html`
        <menu><${Action} run=${() => recallAll(query.device)} question=${recallingAll(query.device)}>Recall all of this device<//></menu>`}
    </section>`;
}

/** The history lacks a command that no persistent session needs, so even a new trace may find an older message. */
function whyNotTraced({ can_recall, state, sent_ms }, { stored_ms }) {
  if (can_recall || state === "dropped") return "The newest command has not been published.";
  return sent_ms > stored_ms + BATCH_MS && "The newest command was published later.";
}

/** The newest commands of a `device` or a `topic`, if it has any.
    traced: The message whose outcomes follow the list. A warning says if that is not the newest command.
    onSent: Gets a text that changes whenever a listed command has been published. */
export function RecentCommands({ device, topic, traced, onSent }) {
  const list = useCommands({ device, topic }, BRIEF);
  const [newest] = list.rows;
  const sent = JSON.stringify(list.rows.filter((one) => one.sent_ms > 0).map((one) => one.id));
  useEffect(() => { if (sent !== "[]") onSent?.(sent); }, [sent]);
  const warning = newest && traced?.offset > 0 && whyNotTraced(newest, traced);
  return (newest || list.isStopped) && html`
    <div class="commands">
      <h3>Commands${topic && " of this topic"}</h3>
      <p role="status" class="warning">${list.failure}</p>
      <ul>${list.rows.map((one) => html`
        <li key=${one.id}>
          <${DetailsLink} ...${one} />
          ${one.accepted_ms > 0 && html`<time>${time(one.accepted_ms)}</time>`} <${Name} text=${one.id} /> <${State} ...${one} />
        </li>`)}
      </ul>
      ${stopOf(list)}
      ${newest?.device && html`<a class="more" href="#commands/${encodeURIComponent(newest.device)}">All commands of <bdi>${newest.device}</bdi></a>`}
      ${warning && html`<p class="warning">${warning} The outcomes below concern another message.</p>`}
    </div>`;
}
