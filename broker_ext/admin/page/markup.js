// The template tag of all components. It escapes what could forge or hide text.
//
// Clients choose their ids and topics. A right-to-left override (U+202E) could disguise an id, and reverse
// the rest of the sentence. Only displayed text is escaped: components get the true names.

import htm from "./vendor/htm.js";
import { h } from "./vendor/preact.js";

const template = htm.bind(h);

const CONTROLS = /[\p{Cc}\p{Bidi_Control}\u2028\u2029]/gu;
const LAYOUT = "\n\t"; // <pre> keeps these

const escaped = (text, kept = "") => text.replace(CONTROLS, (character) => (
  kept.includes(character) ? character : `\\u${character.charCodeAt(0).toString(16).padStart(4, "0")}`
));

function shown(node, kept) {
  if (typeof node === "string") return escaped(node, kept);
  if (Array.isArray(node)) return node.map((child) => shown(child, kept));
  if (node?.props) {
    const { type, props } = node;
    if (props.children) props.children = shown(props.children, type === "pre" ? LAYOUT : "");
    if (typeof type === "string" && props.title) props.title = escaped(props.title);
  }
  return node;
}

export const html = (...parts) => shown(template(...parts));

// Backticks within a word, such as a topic, are not markup. A command may have quoted names.
const COMMAND = /(^|[ (])`([a-z][\w .:='$/-]*|amqtt-durable (?:[\w .:=@%+,/-]|'[^']*'|"'")+)`(?=$|[ .,;:)])/g;
const NEEDS_DATA = /^amqtt-durable (?!(docs|keygen|passwd|serve)\b|.* --data )/; // as in system/command_lines.py

let dataOption = "";

/** Quote a word for a shell. */
export const quoted = (word) => /^[\w.:=@%+,/-]+$/.test(word) ? word : `'${word.replaceAll("'", `'"'"'`)}'`;

/** Make the commands on the page work in any shell of the broker's host. */
export function setDataDirectory(data) {
  dataOption = ` --data ${quoted(data)}`;
}

const located = (code) => NEEDS_DATA.test(code) ? code + dataOption : code;

/** A sentence of the broker, which puts commands and options in backticks. */
export const Sentence = ({ text }) => text.split(COMMAND).map((part, i) => i % 3 === 2 ? html`<code>${located(part)}</code>` : escaped(part));

/** Return such a sentence for a tooltip, which cannot have markup. */
export const plain = (text) => text.replace(COMMAND, (_, before, code) => `${before}"${located(code)}"`);

const LONG_NAME = /^(.{15,})([!-~]{10})$/s; // a cut within ASCII splits no character, and reorders no text

/** A client id, user or topic. On a wide screen a long name is truncated, and its tooltip shows the full name.
    The end stays visible, because the names of a fleet often differ only there. */
export function Name({ text, href }) {
  const [, start, end] = text.match(LONG_NAME) ?? [];
  const content = end ? html`<span class="start">${start}</span>${end}` : text;
  return href ? html`<a class="name" href=${href} title=${text}>${content}</a>` : html`<span class="name" title=${text}>${content}</span>`;
}
