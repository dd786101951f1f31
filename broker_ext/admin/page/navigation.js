// The views of the dashboard, and the URL fragment that selects a view.
//
// #SECTION opens the view with that section. #session/ID opens a session over the current view, and
// #message/TOPIC?OFFSET traces a message.

import { useEffect, useRef, useState } from "./vendor/preact.js";
import { html } from "./markup.js";

/** ids: The id of the view, followed by the ids of its other sections.
    has: Whether the broker has anything for the view. */
const VIEWS = [
  { title: "Overview", ids: ["overview", "hour", "shards", "problems", "publishers"], has: () => true },
  { title: "Sessions", ids: ["sessions", "groups"], has: (state) => state.sessions },
  { title: "Messages", ids: ["messages", "retained", "publish", "message"], has: (state) => state.history },
  { title: "Delivery", ids: ["delivery", "handlers", "sinks", "losses", "letters"], has: (state) => state.queues },
  { title: "Events", ids: ["events"], has: (state) => state.events },
  { title: "Users", ids: ["users"], has: (state) => state.at_ms },
  { title: "Nodes", ids: ["nodes"], has: (state) => state.cluster },
];

/** Follow the URL fragment, and scroll to its section.
    isLoaded: Whether the sections have been rendered.
    Returns the ids of the `view` and of its chosen `section`, and the parts of #KIND/NAME?OFFSET. */
export function usePlace(isLoaded) {
  const [hash, setHash] = useState(location.hash);
  useEffect(() => addEventListener("hashchange", () => setHash(location.hash)), []);
  const [path, offset] = hash.slice(1).split("?");
  const [kind, ...name] = path.split("/");
  const section = useRef("overview");
  if (kind !== "session") section.current = kind;
  const [view] = (VIEWS.find(({ ids }) => ids.includes(section.current)) ?? VIEWS[0]).ids;
  useEffect(() => {
    const heading = section.current !== view && document.getElementById(section.current);
    if (heading) heading.scrollIntoView(); else scrollTo(0, 0);
  }, [section.current, isLoaded]);
  return { view, section: section.current, kind, name: decodeURIComponent(name.join("/")), offset: Number(offset) || 0 };
}

export const Navigation = ({ view, state }) => html`
  <nav aria-label="Views">${VIEWS.filter(({ has }) => has(state)).map(({ title, ids: [id] }) => html`
    <a key=${id} href="#${id}" aria-current=${id === view ? "page" : "false"}>${title}</a>`)}
  </nav>`;
