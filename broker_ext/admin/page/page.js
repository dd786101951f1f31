// The dashboard. Its state comes from /updates, and #session/ID opens a session.

import { html, render, useEffect, useRef, useState } from "./vendor/preact.js";
import { hasToken, onTokenNeeded, setToken, watch } from "./api.js";
import { Events } from "./events.js";
import { Groups } from "./groups.js";
import { Hour } from "./hour.js";
import { DeadLetters } from "./letters.js";
import { Losses } from "./losses.js";
import { Nodes } from "./nodes.js";
import { Problems } from "./problems.js";
import { Publish } from "./publish.js";
import { Retained } from "./retained.js";
import { Session } from "./session.js";
import { Sessions } from "./sessions.js";
import { Shards } from "./shards.js";
import { Sinks } from "./sinks.js";
import { Status } from "./status.js";
import { Trace } from "./trace.js";

/** Parse #KIND/NAME, which ?OFFSET may follow. */
function useHash() {
  const [hash, setHash] = useState(location.hash);
  useEffect(() => addEventListener("hashchange", () => setHash(location.hash)), []);
  const [path, offset] = hash.slice(1).split("?");
  const [kind, ...name] = path.split("/");
  return [kind, decodeURIComponent(name.join("/")), Number(offset) || 0];
}

function TokenForm() {
  const dialog = useRef();
  const answer = useRef(() => {});
  const [isWrong, setIsWrong] = useState(false);
  const [, renew] = useState(0);
  const open = (wasWrong = false) => new Promise((given) => {
    setIsWrong(wasWrong);
    answer.current = given;
    dialog.current.returnValue = "";
    dialog.current.showModal();
  });
  useEffect(() => onTokenNeeded(open), []);
  const change = async () => {
    setToken(hasToken() ? "" : await open());
    renew((times) => times + 1);
  };
  const done = () => {
    const { returnValue, firstElementChild: form } = dialog.current;
    answer.current(returnValue && form.elements.token.value.trim());
    form.reset();
  };
  return html`
    <button class="plain" onClick=${change}>${hasToken() ? "Lock" : "Allow changes"}</button>
    <dialog ref=${dialog} class="small" aria-labelledby="token" onClose=${done}>
      <form method="dialog">
        <h2 id="token">Admin token required</h2>
        <p role="status">${isWrong && "Wrong token. "}It is the line in <code>admin.token</code>, in the data directory of the broker.</p>
        <input name="token" type="password" aria-label="Token" autocomplete="off" autofocus />
        <menu>
          <button class="plain" type="button" onClick=${() => dialog.current.close("")}>Cancel</button>
          <button value="use">Unlock</button>
        </menu>
      </form>
    </dialog>`;
}

function Page() {
  const [state, setState] = useState({});
  const [isReachable, setIsReachable] = useState(true);
  const [kind, name, offset] = useHash();
  const isStandby = state.cluster && !state.history && !state.shards;
  useEffect(() => {
    watch((update) => {
      setIsReachable(update !== null);
      if (update) setState((before) => ({ ...before, ...update }));
    });
  }, []);
  return html`
    <header>
      <h1><img src="/page/icon.svg" alt="" /> amqtt-durable</h1>
      <${TokenForm} />
    </header>
    <main class=${isReachable ? "" : "stale"}>
      <${Status} ...${state} isReachable=${isReachable} />
      ${state.hour && state.history && html`<${Hour} ...${state.hour} size=${state.history.bytes} />`}
      ${state.shards && html`<${Shards} ...${state.shards} />`}
      ${state.problems && html`<${Problems} ...${state.problems} now=${state.at_ms} />`}
      ${state.sessions && html`<${Sessions} first=${state.sessions} counts=${state.session_counts} at_ms=${state.looked_ms.sessions} now=${state.at_ms} />`}
      ${state.queues && html`<${Sinks} queues=${state.queues} at_ms=${state.looked_ms.queues} now=${state.at_ms} />`}
      ${state.groups && html`<${Groups} ...${state.groups} />`}
      ${state.losses && html`<${Losses} ...${state.losses} />`}
      ${state.cluster && html`<${Nodes} ...${state.cluster} />`}
      ${state.figures?.retained > 0 && html`<${Retained} total=${state.figures.retained} now=${state.at_ms} />`}
      ${state.at_ms && !isStandby && html`<${Publish} />`}
      ${state.at_ms && !isStandby && html`<${Trace} asked=${kind === "message" ? name : ""} offset=${offset} shards=${state.shards?.shards.length ?? 0} />`}
      ${state.queues && html`<${DeadLetters} queues=${state.queues} now=${state.at_ms} />`}
      ${state.events && html`<${Events} ...${state.events} />`}
    </main>
    ${kind === "session" && html`<${Session} key=${name} id=${name} now=${state.at_ms ?? Date.now()} />`}`;
}

render(html`<${Page} />`, document.body);
