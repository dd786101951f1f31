// Keeps the keyboard's place when the focused control goes, as Delete does with its row, or a link with its view.

let focused, area;

addEventListener("pointerdown", () => { focused = null; });
addEventListener("focusin", ({ target }) => {
  focused = target;
  area = target.closest("section, dialog");
});

new MutationObserver(() => {
  if (!focused || focused.isConnected || document.activeElement !== document.body) return;
  const heading = (area?.isConnected ? area : document).querySelector("h2");
  heading?.setAttribute("tabindex", "-1");
  heading?.focus({ preventScroll: true });
}).observe(document.body, { childList: true, subtree: true });
