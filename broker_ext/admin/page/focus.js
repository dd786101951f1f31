// Keeps the keyboard's place when the focused control goes, as Delete does with its row, or a link with its view.

let focused, area;

export function focusHeading(heading) {
  heading?.setAttribute("tabindex", "-1");
  heading?.focus({ preventScroll: true });
}

addEventListener("pointerdown", () => { focused = null; });
addEventListener("focusin", ({ target }) => {
  focused = target;
  area = target.closest("section, dialog");
});

new MutationObserver(() => {
  if (!focused || focused.isConnected || document.activeElement !== document.body) return;
  focusHeading((area?.isConnected ? area : document).querySelector("h2"));
}).observe(document.body, { childList: true, subtree: true });
