// A table whose columns sort: a click sorts, a second reverses, and a third restores the order.

import { html, useState } from './html.js';

/** @import { Column } from './types.js' */
/** @typedef {string | number | null | undefined} Value */

const collator = new Intl.Collator('en', { numeric: true });

/** A missing value is last in both directions. @param {Value} a @param {Value} b @param {number} sign */
function compare(a, b, sign) {
  const isMissing = (/** @type {Value} */ it) => it == null || Number.isNaN(it);
  if (isMissing(a) || isMissing(b)) return Number(isMissing(a)) - Number(isMissing(b));
  return sign * (typeof a === 'number' && typeof b === 'number' ? a - b : collator.compare(String(a), String(b)));
}

/**
 * @template Row
 * @param {{ rows: Row[], rowKey: (row: Row) => string, columns: Column<Row>[] }} props
 */
function Table({ rows, rowKey, columns }) {
  const [order, setOrder] = useState(/** @type {{ title: string, sign: number } | null} */ (null));
  const value = columns.find((it) => it.title === order?.title)?.sort;
  const sorted = order && value ? rows.toSorted((a, b) => compare(value(a), value(b), order.sign)) : rows;
  const align = (/** @type {Column<Row>} */ column) => (column.numeric ? 'numeric' : '');
  const header = (/** @type {Column<Row>} */ column) => {
    const { title, sort } = column;
    const sign = order?.title === title ? order.sign : 0;
    const click = () => {
      // Numbers start with the largest.
      const first = rows.some((row) => typeof sort?.(row) === 'number') ? -1 : 1;
      setOrder(sign === -first ? null : { title, sign: sign === 0 ? first : -first });
    };
    return html`<th scope="col" class=${align(column)} aria-sort=${['descending', null, 'ascending'][sign + 1]}>
      ${sort ? html`<button onClick=${click}>${title}</button>` : title}
    </th>`;
  };
  return html`<div class="scroll"><table>
    <thead><tr>${columns.map(header)}</tr></thead>
    <tbody>${sorted.map((row) => html`<tr key=${rowKey(row)}>
      ${columns.map((it) => html`<td class=${align(it)}>${it.cell(row)}</td>`)}
    </tr>`)}</tbody>
  </table></div>`;
}

/**
 * @template Row
 * @param {Row[]} rows
 * @param {(row: Row) => string} key Keeps a row's elements, and so its focus, when rows move.
 * @param {Column<Row>[]} columns
 */
export function table(rows, key, columns) {
  return html`<${Table} rows=${rows} rowKey=${key} columns=${columns} />`;
}
