// A button that shows the payload of a message.

import { useEffect, useState } from "./vendor/hooks.js";
import { ask } from "./api.js";
import { popUp } from "./dialog.js";
import { count, size } from "./format.js";
import { html } from "./markup.js";

const SHOWN_BYTES = 64000;
const SAVING_MS = 60000; // a download reads its URL after the click

export function bytesOf(base64) {
  const text = atob(base64); // Uint8Array.from would first make a list of all characters
  return new Uint8Array(text.length).map((_, i) => text.charCodeAt(i));
}

/** Return bytes as text if they are UTF-8, and else in hexadecimal. */
export function readable(bytes, isCut) {
  try {
    return { isBinary: false, text: new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(bytes, { stream: isCut }) };
  } catch {
    return { isBinary: true, text: Array.from(bytes, (byte) => byte.toString(16).padStart(2, "0")).join(" ") };
  }
}

/** load: Returns the whole payload. A failure stays in this dialog, which another popup would replace. */
function Download({ topic, load }) {
  const [progress, setProgress] = useState("");
  const save = async () => {
    setProgress("Loading ...");
    const href = URL.createObjectURL(new Blob([await load()], { type: "application/octet-stream" }));
    Object.assign(document.createElement("a"), { href, download: `${topic.replace(/[^\w-]/g, "_").slice(-100)}.bin` }).click();
    setTimeout(() => URL.revokeObjectURL(href), SAVING_MS);
    setProgress("");
  };
  return html`<p class="download"><button onClick=${() => save().catch((error) => setProgress(error.message))}>Download</button> <span role="status" class="soft">${progress}</span></p>`;
}

/** loadWhole: See Download. It is missing if the broker does not keep the message. */
function Content({ topic, qos, bytes: loaded, payload_bytes = 0, loadWhole }) {
  const bytes = loaded.subarray(0, SHOWN_BYTES);
  const isCut = bytes.length < payload_bytes;
  const { isBinary, text } = readable(bytes, isCut);
  const load = loaded.length === payload_bytes ? () => loaded : loadWhole;
  return html`
    <p class="brief"><strong>${topic}</strong></p>
    <p class="soft">${qos !== undefined && `QoS ${qos}, `}${size(payload_bytes)}, ${isBinary ? "binary, in hexadecimal" : "UTF-8"}${isCut && `; the first ${size(bytes.length)} are shown`}</p>
    ${isCut && load && html`<${Download} topic=${topic} load=${load} />`}
    <pre>${text}</pre>`;
}

export const Head = ({ title = "Payload" }) => html`<form method="dialog" class="head"><h2>${title}</h2><button class="plain" aria-label="Close">×</button></form>`;

const Opener = ({ content, tabindex }) => html`<button class="plain" tabindex=${tabindex} onClick=${() => popUp("Payload", content(), "payload")}>Payload</button>`;

/** A message with its payload, as an admin operation returns it for the arguments in `request`. */
export function Fetched({ operation, request }) {
  const [shown, setShown] = useState(null);
  useEffect(() => {
    let isWanted = true;
    setShown(null);
    const loadWhole = async () => bytesOf((await ask(operation, { ...request, whole: true })).payload);
    ask(operation, request)
      .then((message) => html`<${Content} ...${message} bytes=${bytesOf(message.payload ?? "")} loadWhole=${loadWhole} />`, (error) => html`<p role="status">${error.message}</p>`)
      .then((content) => isWanted && setShown(content));
    return () => { isWanted = false; };
  }, [operation, JSON.stringify(request)]);
  return html`<div>${shown}</div>`;
}

function Viewer({ operation, requests }) {
  const [place, setPlace] = useState(0);
  // `disabled` would take the keyboard's focus away
  const step = (label, to) => html`<button aria-disabled=${!requests[to]} onClick=${() => requests[to] && setPlace(to)}>${label}</button>`;
  return html`
    <${Head} />
    <${Fetched} operation=${operation} request=${requests[place]} />
    ${requests.length > 1 && html`
      <menu>
        <span class="soft">${place + 1} of the oldest ${count(requests.length)}</span>
        ${step("Older", place - 1)}
        ${step("Newer", place + 1)}
      </menu>`}`;
}

/** operation: The admin operation that returns a message with its payload.
    requests: The operation's arguments for each message, oldest first. An open dialog ignores later changes. */
export const Payload = ({ operation, requests }) => html`<${Opener} content=${() => html`<${Viewer} operation=${operation} requests=${requests} />`} />`;

/** For a message whose `bytes` the page has already. */
export const LoadedPayload = ({ tabindex, ...message }) => html`<${Opener} tabindex=${tabindex} content=${() => html`<${Head} /><${Content} ...${message} />`} />`;

/** shard: The shard whose history has the offsets, if there are shards. */
export const StoredPayload = ({ offsets, shard }) => html`<${Payload} operation="message_show" requests=${offsets.map((offset) => ({ offset, shard }))} />`;
