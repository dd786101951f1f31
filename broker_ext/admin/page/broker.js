// Asking the broker, and listening to it.

const KEY = "amqtt-durable token";
const SILENT_MS = 15000; // the broker sends an update every few seconds
let askForToken = async () => "";

/** Have `ask` use this when the broker wants the token: it shows a form and gives what was typed. It
    gets true if the last token was wrong. */
export const onTokenNeeded = (show) => { askForToken = show; };
export const hasToken = () => Boolean(sessionStorage.getItem(KEY));
export const setToken = (token) => token ? sessionStorage.setItem(KEY, token) : sessionStorage.removeItem(KEY);

function headers() {
  const token = sessionStorage.getItem(KEY);
  return token ? { Authorization: `Bearer ${token}` } : {};
}

async function request(path, options) {
  for (;;) {
    const answer = await fetch(path, { ...options, headers: headers() });
    if (answer.status !== 401) return answer;
    const wasWrong = hasToken();
    setToken("");
    const token = await askForToken(wasWrong);
    if (!token) throw new Error("the admin token is required");
    setToken(token);
  }
}

/** Carry out an operation. Throws an Error with the broker's own words. */
export async function ask(name, given = {}) {
  const answer = await request(`/api/${name}`, { method: "POST", body: JSON.stringify(given) });
  const told = await answer.json();
  if (told.error) throw new Error(told.error.message);
  return told.result;
}

/** Call `tell` with what changes, for as long as the page is open; with null when the broker is gone. */
export async function watch(tell) {
  let silence;
  for (;;) {
    try {
      const answer = await request("/updates");
      if (!answer.ok) throw new Error(answer.statusText);
      const reader = answer.body.pipeThrough(new TextDecoderStream()).getReader();
      for (let rest = "", part; !(part = await reader.read()).done;) {
        clearTimeout(silence);
        silence = setTimeout(() => tell(null), SILENT_MS);
        const events = (rest + part.value).split("\n\n");
        rest = events.pop();
        for (const event of events) tell(JSON.parse(event.slice("data: ".length)));
      }
    } catch { /* it is tried again */ }
    tell(null);
    await new Promise((done) => setTimeout(done, 2000));
  }
}
