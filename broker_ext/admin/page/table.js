// The heading of a table, which sorts its rows.

import { useState } from "./vendor/hooks.js";
import { html } from "./markup.js";

const { compare } = new Intl.Collator("en", { numeric: true });

/** columns: Each has a `title`, and may have a `hint` and be `isNumber`. A column with `by`, which returns
      the value of a row, can be sorted. A column without a title holds buttons. Falsy entries are left out.
    Returns { head, isSorted, sorted(rows, at_ms) }. `by` also gets at_ms, the time at which the rows were read.
    A third click restores the order of the broker. */
export function useSorting(columns) {
  const [order, setOrder] = useState(null);
  const shown = columns.filter(Boolean);
  const column = shown.find((one) => one.by && one.title === order?.title);
  const click = ({ title, isNumber }) => () => {
    const first = isNumber ? -1 : 1;
    if (order?.title !== title) setOrder({ title, sign: first });
    else setOrder(order.sign === first ? { title, sign: -first } : null);
  };
  const cell = (one) => {
    if (!one.title) return html`<td></td>`;
    const direction = one !== column ? "none" : order.sign > 0 ? "ascending" : "descending";
    return html`
      <th scope="col" class=${one.isNumber ? "number" : ""} title=${one.hint} aria-sort=${one.by && direction}>
        ${one.by ? html`<button class="plain" onClick=${click(one)}>${one.title}</button>` : one.title}
      </th>`;
  };
  const difference = (a, b) => typeof a === "string" ? compare(a, b) : a - b;
  return {
    head: html`<thead><tr>${shown.map(cell)}</tr></thead>`,
    isSorted: Boolean(column),
    sorted: (rows, at_ms) => column ? rows.toSorted((a, b) => order.sign * difference(column.by(a, at_ms), column.by(b, at_ms))) : rows,
  };
}
