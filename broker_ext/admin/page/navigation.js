// The views of the dashboard, and the URL fragment that selects a view.
//
// #SECTION opens the view with that section. #session/ID and #command/ID open a dialog over the current view,
// #message/TOPIC?OFFSET traces a message, and #commands/ID lists the commands of a device.

import { useEffect, useLayoutEffect, useState } from "./vendor/hooks.js";
import { focusHeading } from "./focus.js";
import { html } from "./markup.js";

const SESSION = "#session/";
const COMMAND = "#command/";
const isDialog = (hash) => hash.startsWith(SESSION) || hash.startsWith(COMMAND);

export const isStandby = ({ cluster, history, shards }) => Boolean(cluster && !history && !shards);
export const hasSessions = (state) => Boolean(state.at_ms) && !isStandby(state);

/** ids: The id of the view, followed by the ids of its other sections.
    has: Whether the broker has anything for the view. */
const VIEWS = [
  { title: "Overview", ids: ["overview", "hour", "shards", "problems", "silent", "publishers"], has: () => true },
  { title: "Sessions", ids: ["sessions", "groups"], has: hasSessions },
  { title: "Messages", ids: ["messages", "retained", "live", "publish", "delayed", "commands", "message"], has: hasSessions },
  { title: "Delivery", ids: ["delivery", "handlers", "sinks", "losses", "letters"], has: hasSessions },
  { title: "Events", ids: ["events"], has: (state) => state.at_ms },
  { title: "Users", ids: ["users"], has: (state) => state.at_ms },
  { title: "Nodes", ids: ["nodes"], has: (state) => state.cluster },
];

/** Decode a part of the URL. A part that somebody has typed, such as "50%", may not be encoded. */
export function decoded(text) {
  try {
    return decodeURIComponent(text);
  } catch {
    return text;
  }
}

/** Return the parts of #SECTION/NAME?OFFSET. */
function partsOf(hash) {
  const [, section, name = "", offset] = hash.match(/^#?([^/]*)(?:\/(.*?)(?:\?(\d+))?)?$/);
  return { section, name: decoded(name), offset: Number(offset ?? 0) };
}

/** Return the place that the URL selects. A session or a command opens over the place `before`.
    `depth` counts the entries of the browser's history since the last entry without a dialog. */
function placeAfter(before) {
  const { hash } = location;
  if (isDialog(hash)) {
    const depth = history.state?.depth ?? before.depth + 1;
    history.replaceState({ depth }, "");
    const id = decoded(hash.slice(hash.indexOf("/") + 1));
    return { ...before, hash, depth, ...hash.startsWith(SESSION) ? { session: id, command: undefined } : { command: id } };
  }
  const parts = partsOf(hash);
  const [view] = (VIEWS.find(({ ids }) => ids.includes(parts.section)) ?? VIEWS[0]).ids;
  return { hash, depth: 0, view, ...parts, revisits: before.revisits };
}

/** Count a click on a link that leads to the place where the page is already. */
function placeAfterClick(place, link) {
  const isSame = Object.entries(partsOf(link.hash)).every(([part, value]) => place[part] === value);
  return isSame ? { ...place, revisits: place.revisits + 1 } : place;
}

function firstPlace() {
  const { hash } = location;
  const view = hash.startsWith(COMMAND) ? "messages" : "overview";
  if (isDialog(hash) && !history.state) { // closing the dialog needs an entry to go back to
    history.replaceState(null, "", `#${view}`);
    history.pushState(null, "", hash);
  }
  return placeAfter({ depth: 0, view, section: view, revisits: 0 });
}

/** Move the focus to a section. Scroll to the section, and again as lists load, until the user takes over.
    Returns the function that ends this. */
function holdInView(id) {
  let isFocused = false;
  const growth = new ResizeObserver(() => {
    const heading = document.getElementById(id);
    if (!heading) return;
    if (!isFocused) focusHeading(heading);
    isFocused = true;
    heading.scrollIntoView();
  });
  const end = () => growth.disconnect();
  growth.observe(document.body);
  for (const input of ["wheel", "pointerdown", "keydown"]) addEventListener(input, end, { once: true, passive: true });
  return end;
}

/** Follow the URL fragment, and scroll to its section.
    Returns the `hash`, the ids of the `view` and of its chosen `section`, the parts of #SECTION/NAME?OFFSET,
    the ids of the open `session` and `command`, if any, and `revisits`, which grows when a link leads to the same place again. */
export function usePlace() {
  const [place, setPlace] = useState(firstPlace);
  useLayoutEffect(() => {
    const follow = () => setPlace(placeAfter);
    const click = ({ target }) => {
      const link = target.closest("a");
      if (link) setPlace((before) => placeAfterClick(before, link));
    };
    const listening = new AbortController();
    addEventListener("hashchange", follow, { signal: listening.signal });
    addEventListener("click", click, { signal: listening.signal });
    return () => listening.abort();
  }, []);
  useEffect(() => {
    if (place.section && place.section !== place.view) return holdInView(place.section);
    scrollTo(0, 0);
  }, [place.section, place.name, place.offset, place.revisits]);
  return place;
}

/** Close the open session by going back, so that the Back button does not open the session again. */
export const leaveSession = () => history.state?.depth && history.go(-history.state.depth);

/** Likewise for the open command. A session that is open below it stays open. */
export const leaveCommand = () => history.state?.depth && history.back();

/** The browser drops the focus if the fragment is also the id of a heading, as #sessions is on Overview. */
const keepFocus = ({ currentTarget: link }) => setTimeout(() => link.focus({ preventScroll: true }));

export const Navigation = ({ view, state }) => html`
  <nav aria-label="Views">${VIEWS.filter(({ has }) => has(state)).map(({ title, ids: [id] }) => html`
    <a key=${id} href="#${id}" aria-current=${id === view ? "page" : "false"} onClick=${keepFocus}>${title}</a>`)}
  </nav>`;
