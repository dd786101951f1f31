// The views of the dashboard, and the URL fragment that selects a view.
//
// #SECTION opens the view with that section. #session/ID opens a session over the current view, and
// #message/TOPIC?OFFSET traces a message.

import { useEffect, useLayoutEffect, useState } from "./vendor/hooks.js";
import { html } from "./markup.js";

const SESSION = "#session/";

export const isStandby = ({ cluster, history, shards }) => Boolean(cluster && !history && !shards);
export const hasSessions = (state) => Boolean(state.at_ms) && !isStandby(state);

/** ids: The id of the view, followed by the ids of its other sections.
    has: Whether the broker has anything for the view. */
const VIEWS = [
  { title: "Overview", ids: ["overview", "hour", "shards", "problems", "publishers"], has: () => true },
  { title: "Sessions", ids: ["sessions", "groups"], has: hasSessions },
  { title: "Messages", ids: ["messages", "retained", "publish", "message"], has: hasSessions },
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

/** Return the place that the URL selects. A session opens over the place `before`.
    `depth` counts the entries of the browser's history since the last entry without a session. */
function placeAfter(before) {
  const { hash } = location;
  if (hash.startsWith(SESSION)) {
    const depth = history.state?.depth ?? before.depth + 1;
    history.replaceState({ depth }, "");
    return { ...before, hash, depth, session: decoded(hash.slice(SESSION.length)) };
  }
  const [, section, name = "", offset] = hash.match(/^#?([^/]*)(?:\/(.*?)(?:\?(\d+))?)?$/);
  const [view] = (VIEWS.find(({ ids }) => ids.includes(section)) ?? VIEWS[0]).ids;
  return { hash, depth: 0, view, section, name: decoded(name), offset: Number(offset ?? 0) };
}

function firstPlace() {
  const { hash } = location;
  if (hash.startsWith(SESSION) && !history.state) { // closing the session needs an entry to go back to
    history.replaceState(null, "", "#overview");
    history.pushState(null, "", hash);
  }
  return placeAfter({ depth: 0, view: "overview", section: "overview" });
}

/** Scroll to a section, and again as lists load, until the user takes over. Returns the function that ends this. */
function holdInView(id) {
  const growth = new ResizeObserver(() => document.getElementById(id)?.scrollIntoView());
  const end = () => growth.disconnect();
  growth.observe(document.body);
  for (const input of ["wheel", "pointerdown", "keydown"]) addEventListener(input, end, { once: true, passive: true });
  return end;
}

/** Follow the URL fragment, and scroll to its section.
    Returns the `hash`, the ids of the `view` and of its chosen `section`, the parts of #SECTION/NAME?OFFSET,
    and the id of the open `session`, if there is one. */
export function usePlace() {
  const [place, setPlace] = useState(firstPlace);
  useLayoutEffect(() => {
    const follow = () => setPlace(placeAfter);
    addEventListener("hashchange", follow);
    return () => removeEventListener("hashchange", follow);
  }, []);
  useEffect(() => {
    if (place.section && place.section !== place.view) return holdInView(place.section);
    scrollTo(0, 0);
  }, [place.section, place.name, place.offset]);
  return place;
}

/** Close the open session by going back, so that the Back button does not open the session again. */
export const leaveSession = () => history.state?.depth && history.go(-history.state.depth);

export const Navigation = ({ view, state }) => html`
  <nav aria-label="Views">${VIEWS.filter(({ has }) => has(state)).map(({ title, ids: [id] }) => html`
    <a key=${id} href="#${id}" aria-current=${id === view ? "page" : "false"}>${title}</a>`)}
  </nav>`;
