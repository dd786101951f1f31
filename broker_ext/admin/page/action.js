// A button that changes something in the broker.

import { useState } from "./vendor/hooks.js";
import { acceptClick } from "./clicks.js";
import { popUp } from "./dialog.js";
import { html, Sentence } from "./markup.js";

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

const Failure = ({ error: { message, title = "The request has failed", isUncertain } }) => html`
  <form method="dialog">
    <h2>${isUncertain ? "The outcome is unknown" : title}</h2>
    <p><${Sentence} text=${message} /></p>
    <menu><button autofocus>Close</button></menu>
  </form>`;

/** run: Makes the change. It gets the confirmed question, if there is one. An Error that it throws may have a `title`.
    question: For a change that cannot be undone, a `title` that names the object, and a sentence about the `loss`.
      It may be a function that first asks the broker what would be lost. At the confirmation, the function is
      called again with the confirmed question. If the `scope` has changed by then, the new question is asked.
      The function returns nothing if there is nothing to change.
    isDone: Disables the button. */
export function Action({ children, run, question, isDone = false }) {
  const [isBusy, setIsBusy] = useState(false);
  const attempt = async (work) => {
    setIsBusy(true);
    try {
      await work();
    } catch (error) {
      popUp("Failure", html`<${Failure} error=${error} />`);
    }
    setIsBusy(false);
  };
  const runIfConfirmed = async (confirmed) => {
    const current = typeof question === "function" ? await question(confirmed) : question;
    if (!current) return;
    if (confirmed && confirmed.scope === current.scope) await run(confirmed);
    else confirmFirst(current, children, () => attempt(() => runIfConfirmed(current)));
  };
  const click = (event) => {
    if (acceptClick(event) && !isBusy && !isDone) attempt(question ? runIfConfirmed : run);
  };
  return html`<button aria-disabled=${isBusy || isDone} onClick=${click}>${children}</button>`;
}
