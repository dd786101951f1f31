// Makes a double click, or a double tap, count once.
//
// The first click may close a dialog or remove a row, so that the second click hits another control.
// A quick click at another place is deliberate, and counts.

const DOUBLE_CLICK_MS = 500;
const NEAR_PX = 30; // a finger does not hit the same spot twice

let last = { atMs: -Infinity };
let isRepeat = false;

addEventListener("click", (event) => {
  const { timeStamp: atMs, clientX: x, clientY: y, detail } = event; // `detail` is 0 for a key, and may stay 1 for taps
  const control = event.target.closest("a, button, dialog");
  const isSamePlace = detail > 0 ? Math.hypot(x - last.x, y - last.y) < NEAR_PX : control === last.control;
  isRepeat = detail > 1 || (isSamePlace && atMs - last.atMs < DOUBLE_CLICK_MS);
  const isStray = isRepeat && control && control !== last.control;
  last = { atMs, x, y, control: isStray ? last.control : control };
  if (isStray) {
    event.preventDefault();
    event.stopPropagation();
  }
}, { capture: true });

/** For a button that must not act twice: cancel a repeated click on it, and return whether the click counts. */
export function acceptClick(event) {
  if (isRepeat) event.preventDefault();
  return !isRepeat;
}
