// The page: what it shows comes with each event of /updates; a session is opened by #session/ID.

import { html, render, useEffect, useRef, useState } from "./vendor/preact.js";
import { hasToken, onTokenNeeded, setToken, watch } from "./broker.js";
import { DeadLetters } from "./letters.js";
import { Losses } from "./losses.js";
import { Message } from "./message.js";
import { Hour, Need } from "./need.js";
import { Nodes } from "./nodes.js";
import { Session } from "./session.js";
import { Sessions } from "./sessions.js";
import { Sinks } from "./sinks.js";

function useHash() {
  const [hash, setHash] = useState(location.hash);
  useEffect(() => addEventListener("hashchange", () => setHash(location.hash)), []);
  const [kind, ...name] = hash.slice(1).split("/");
  return [kind, decodeURIComponent(name.join("/"))];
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
  const [told, setTold] = useState({});
  const [isThere, setIsThere] = useState(true);
  const [kind, name] = useHash();
  const isStandby = told.cluster && !told.history;
  useEffect(() => {
    watch((news) => {
      setIsThere(news !== null);
      if (news) setTold((before) => ({ ...before, ...news }));
    });
  }, []);
  return html`
    <header>
      <h1><img src="/page/icon.svg" alt="" /> amqtt-durable</h1>
      <${TokenForm} />
    </header>
    <main class=${isThere ? "" : "stale"}>
      <${Need} ...${told} isThere=${isThere} />
      ${told.hour && told.history && html`<${Hour} ...${told.hour} size=${told.history.bytes} />`}
      ${told.sessions && html`<${Sessions} first=${told.sessions} at_ms=${told.looked_ms.sessions} now=${told.at_ms} />`}
      ${told.queues && html`<${Sinks} queues=${told.queues} at_ms=${told.looked_ms.queues} now=${told.at_ms} />`}
      ${told.losses && html`<${Losses} ...${told.losses} />`}
      ${told.cluster && html`<${Nodes} ...${told.cluster} />`}
      ${told.at_ms && !isStandby && html`<${Message} asked=${kind === "message" ? name : ""} />`}
      ${told.queues && html`<${DeadLetters} queues=${told.queues} now=${told.at_ms} />`}
    </main>
    ${kind === "session" && html`<${Session} key=${name} id=${name} now=${told.at_ms ?? Date.now()} />`}`;
}

render(html`<${Page} />`, document.body);
