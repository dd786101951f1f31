// The form that narrows a list.

import { useEffect, useRef } from "./vendor/hooks.js";
import { html } from "./markup.js";

const TYPING_MS = 300; // the search begins after this pause

/** onSearch: Gets the values of the fields by name, without the spaces that a paste may add. */
export function Search({ onSearch, children }) {
  const timer = useRef();
  useEffect(() => () => clearTimeout(timer.current), []);
  const change = ({ currentTarget: form }) => {
    clearTimeout(timer.current);
    const values = Array.from(new FormData(form), ([name, value]) => [name, value.trim()]);
    timer.current = setTimeout(onSearch, TYPING_MS, Object.fromEntries(values));
  };
  return html`<form role="search" class="ask" onInput=${change} onChange=${change} onSubmit=${(event) => event.preventDefault()}>${children}</form>`;
}
