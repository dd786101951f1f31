// A button that changes something in the broker.

import { useState } from "./vendor/preact.js";
import { popUp } from "./dialog.js";
import { html, Sentence } from "./markup.js";

const DOUBLE_CLICK_MS = 500;
let lastClickMs = -Infinity;

/** Cancel the second click of a double click, and return whether the click counts.

    The second click may hit another button, because a dialog has opened or a row has gone. So all buttons
    share the time of the last click. That time also covers taps and keys, whose `detail` does not count up. */
export function acceptClick(event) {
  const isRepeat = event.detail > 1 || event.timeStamp - lastClickMs < DOUBLE_CLICK_MS;
  lastClickMs = event.timeStamp;
  if (isRepeat) event.preventDefault();
  return !isRepeat;
}

const Question = ({ title, loss, verb, onConfirm }) => html`
  <form method="dialog">
    <h2 class="brief">${title}</h2>
    <p>${loss}</p>
    <menu>
      <button autofocus>Cancel</button>
      <button class="loss" onClick=${(event) => acceptClick(event) && onConfirm()}>${verb}</button>
    </menu>
  </form>`;

/** Ask in a dialog before a change that cannot be undone. See Action for the `question`. */
export const confirmFirst = (question, verb, onConfirm) => popUp("Confirmation", html`<${Question} ...${question} verb=${verb} onConfirm=${onConfirm} />`);

const Failure = ({ text }) => html`
  <form method="dialog">
    <h2>The request has failed</h2>
    <p><${Sentence} text=${text} /></p>
    <menu><button autofocus>Close</button></menu>
  </form>`;

/** run: Makes the change.
    question: For a change that cannot be undone, a `title` that names the object, and a sentence about the `loss`.
      It may be a function that first asks the broker what would be lost. If the `scope` of that
      question has changed by the time of the confirmation, the new question is asked. */
export function Action({ children, run, question }) {
  const [isBusy, setIsBusy] = useState(false);
  const attempt = async (work) => {
    setIsBusy(true);
    try {
      await work();
    } catch (error) {
      popUp("Failure", html`<${Failure} text=${error.message} />`);
    }
    setIsBusy(false);
  };
  const runIfConfirmed = async (confirmed) => {
    const current = typeof question === "function" ? await question() : question;
    if (confirmed && confirmed.scope === current.scope) await run();
    else confirmFirst(current, children, () => attempt(() => runIfConfirmed(current)));
  };
  const click = (event) => {
    if (acceptClick(event) && !isBusy) attempt(question ? runIfConfirmed : run);
  };
  return html`<button aria-disabled=${isBusy} onClick=${click}>${children}</button>`;
}
