// A button that changes something in the broker.

import { useState } from "./vendor/preact.js";
import { html } from "./markup.js";

/** run: Makes the change.
    sure: A confirmation text, for a change that cannot be undone. The first click only shows this text. */
export function Action({ children, run, sure }) {
  const [state, setState] = useState("");
  const click = async () => {
    if (sure && state !== sure) return setState(sure);
    setState("...");
    try {
      await run();
      setState("");
    } catch (error) {
      setState(error.message);
    }
  };
  return html`<button class=${state === sure && sure ? "loss" : ""} onClick=${click} onBlur=${() => setState("")}>${state || children}</button>`;
}
