// The client of the admin API and of the stream of updates.

const KEY = "amqtt-durable token";
const SILENT_MS = 15000; // the broker sends an update every few seconds
let askForToken = async () => "";

/** Register the function that prompts for the token.
    show: Returns what the user typed. Its argument is true if the last token was wrong. */
export const onTokenNeeded = (show) => { askForToken = show; };
export const hasToken = () => Boolean(sessionStorage.getItem(KEY));
export const setToken = (token) => token ? sessionStorage.setItem(KEY, token) : sessionStorage.removeItem(KEY);

function headers() {
  const token = sessionStorage.getItem(KEY);
  return token ? { Authorization: `Bearer ${token}` } : {};
}

async function request(path, options) {
  for (;;) {
    const response = await fetch(path, { ...options, headers: headers() });
    if (response.status !== 401) return response;
    const wasWrong = hasToken();
    setToken("");
    const token = await askForToken(wasWrong);
    if (!token) throw new Error("the admin token is required");
    setToken(token);
  }
}

/** Carry out an operation. Throws an Error with the broker's message and its `code`. */
export async function ask(name, given = {}) {
  const response = await request(`/api/${name}`, { method: "POST", body: JSON.stringify(given) });
  const body = await response.json();
  if (body.error) throw Object.assign(new Error(body.error.message), { code: body.error.code });
  return body.result;
}

/** Call `onUpdate` with the changed parts of the state, or with null when the broker is unreachable. Never returns. */
export async function watch(onUpdate) {
  let silence;
  for (;;) {
    try {
      const response = await request("/updates");
      if (!response.ok) throw new Error(response.statusText);
      const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
      for (let rest = "", part; !(part = await reader.read()).done;) {
        clearTimeout(silence);
        silence = setTimeout(() => onUpdate(null), SILENT_MS);
        const events = (rest + part.value).split("\n\n");
        rest = events.pop();
        for (const event of events) onUpdate(JSON.parse(event.slice("data: ".length)));
      }
    } catch { /* the loop reconnects */ }
    onUpdate(null);
    await new Promise((done) => setTimeout(done, 2000));
  }
}
