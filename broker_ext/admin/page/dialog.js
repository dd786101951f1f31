// Modal dialogs.

import { useLayoutEffect, useRef, useState } from "./vendor/hooks.js";
import { html } from "./markup.js";

/** A click beside the dialog would take the focus from its default button. */
const keepFocus = (event) => { if (event.target === event.currentTarget) event.preventDefault(); };

/** A dialog that is open while it is rendered. Other properties become attributes.
    It must be the only child of its parent: Preact may move siblings, and a moved dialog is not modal any more.
    onClose: Called when the user closes the dialog. */
export function Dialog({ onClose, children, ...attributes }) {
  const element = useRef();
  useLayoutEffect(() => {
    const dialog = element.current;
    const opener = document.activeElement;
    dialog.onclose = onClose;
    dialog.showModal();
    return () => {
      dialog.onclose = null;
      dialog.close();
      opener.focus({ preventScroll: true }); // a change of the URL fragment has taken the focus away
    };
  }, []);
  return html`<dialog ref=${element} onMouseDown=${keepFocus} ...${attributes}>${children}</dialog>`;
}

let setPopup = () => {};

/** Show `content` in a small dialog, which a form with the method "dialog" closes.
    label: The dialog's accessible name.
    kind: A CSS class. */
export const popUp = (label, content, kind = "") => setPopup({ label, content, kind });

/** The place of the dialog of `popUp`. It is outside all lists, whose rows can move or go while the dialog is open. */
export function Popup() {
  const [popup, set] = useState(null);
  setPopup = set;
  const close = () => set((shown) => shown === popup ? null : shown);
  return popup && html`<${Dialog} key=${popup} class="small ${popup.kind}" aria-label=${popup.label} onClose=${close}>${popup.content}<//>`;
}
