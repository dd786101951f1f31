// Shows the age of numbers that have not been refreshed recently.

import { duration } from "./format.js";
import { html } from "./markup.js";

const STALE_MS = 30000;

export const Age = ({ what, at_ms, now, staleMs = STALE_MS, children }) => now - at_ms > staleMs && html`
  <p class="age">${what} as of ${duration(now - at_ms)} ago. ${children}</p>`;
