// The results of actions whose row has gone. They float above the page, so that no row moves under the pointer.

import { useState } from "./vendor/hooks.js";
import { html } from "./markup.js";

const SHOWN = 3;

let setNotices = () => {};

/** Show the result of an action. Returns a function that updates the text, while the notice is shown. */
export function announce(text) {
  const id = Symbol();
  setNotices((shown) => [...shown, { id, text }].slice(-SHOWN));
  return (text) => setNotices((shown) => shown.map((one) => one.id === id ? { id, text } : one));
}

export function Notices() {
  const [notices, set] = useState([]);
  setNotices = set;
  return html`
    <aside class="notices" aria-label="Results">
      <div role="status">${notices.map(({ id, text }) => html`<p key=${id}>${text}</p>`)}</div>
      ${notices.length > 0 && html`<button class="plain" onClick=${() => set([])}>Dismiss</button>`}
    </aside>`;
}
