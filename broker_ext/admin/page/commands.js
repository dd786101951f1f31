// The commands that programs have sent to devices.

import { useState } from "./vendor/hooks.js";
import { Action } from "./action.js";
import { change } from "./api.js";
import { time } from "./format.js";
import { html, Name } from "./markup.js";
import { Listing, useList } from "./paging.js";
import { Search } from "./search.js";

const PAGE = 10;
const STATES = ["pending", "scheduled", "queued", "sent", "delivered", "dropped", "unknown"];
const TONES = { dropped: "loss", unknown: "warning" };

function stateText({ state, reason, reply_bytes }) {
  const detail = reason || (reply_bytes !== null && "replied");
  return detail ? `${state} (${detail})` : state;
}

const recalling = ({ id, device }) => ({
  title: html`Recall the command <bdi>${id}</bdi>?`,
  loss: html`<bdi>${device}</bdi> will never get this command, and a repeat of its id will do nothing.`,
});

async function recall({ id }) {
  const { recalled, command } = await change("command_recall", { id });
  if (!command) throw new Error("The broker has forgotten the command.");
  if (!recalled) throw new Error(`The device may have the command already: it is ${stateText(command)}.`);
}

export function Commands({ now }) {
  const [query, setQuery] = useState({});
  const list = useList("commands", query, PAGE);
  const search = (typed) => setQuery({ id: typed.command_id || undefined, device: typed.command_device || undefined, state: typed.command_state || undefined });
  return html`
    <section aria-labelledby="commands">
      <div class="head">
        <h2 id="commands">Commands</h2>
        <${Search} onSearch=${search}>
          <input name="command_id" type="search" placeholder="Exact id" aria-label="Command id" />
          <input name="command_device" type="search" placeholder="Exact client id" aria-label="Device" />
          <select name="command_state" aria-label="State of commands">
            <option value="">Any state</option>
            ${STATES.map((state) => html`<option>${state}</option>`)}
          </select>
        <//>
      </div>
      <${Listing} list=${list} now=${now} empty=${Object.values(query).some(Boolean) ? "No command matches." : "The broker knows no command."}>
        <table>
          <thead><tr><th scope="col">Id</th><th scope="col">Device</th><th scope="col">State</th><th scope="col">Due</th><th scope="col">Expires</th><td></td></tr></thead>
          <tbody>${list.rows.map((one) => html`
            <tr key=${one.id}>
              <th scope="row"><${Name} text=${one.id} /></th>
              <td data-label="device">${one.device && html`<${Name} text=${one.device} href="#session/${encodeURIComponent(one.device)}" />`}</td>
              <td data-label="state" class=${one.reason === "cancelled" ? "" : TONES[one.state]}>${stateText(one)}</td>
              <td data-label="due">${one.due_ms > 0 && time(one.due_ms)}</td>
              <td data-label="expires">${one.expires_ms > 0 && time(one.expires_ms)}</td>
              <td class="actions">${one.can_recall && html`<${Action} run=${() => recall(one)} question=${recalling(one)}>Recall<//>`}</td>
            </tr>`)}</tbody>
        </table>
      <//>
    </section>`;
}
