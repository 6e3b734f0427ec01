// The Markdown that models write, where it differs from GitHub's: options for marked.

import { formulaAt } from "./math.js";
import { Tokenizer } from "./vendor/marked.esm.js";

const BAR = /\\.|\|/g; // a vertical bar, or an escaped character that must be skipped
const CODE = /^(`+)[^`].*?(?<!`)\1(?!`)/;

export const DIALECT = {
  gfm: true,
  breaks: true, // poems and addresses have single line breaks
  tokenizer: {
    /** A single tilde means a range or "about". */
    del(source) {
      return source.startsWith("~~") ? false : undefined; // false asks marked's own
    },

    /** Models do not escape the bars within a cell, and marked would drop the cells that a row then has too many. */
    table(source) {
      const raw = this.rules.block.table.exec(source)?.[0].replace(/\n+$/, "");
      if (!raw) return undefined;
      const rows = raw.split("\n"), columns = cellCount(rows[1]);
      const escaped = rows.map((row, i) => fitted(row, columns, i === 0));
      const token = Tokenizer.prototype.table.call(this, escaped.join("\n"));
      return token && { ...token, raw };
    },
  },
};

/** Return the positions of the bars that separate a row's cells. Those at its ends separate none. */
function separators(row) {
  const first = row.search(/\S/), last = row.trimEnd().length - 1;
  return [...row.matchAll(BAR)].filter(({ 0: found, index }) => found === "|" && index > first && index < last).map(({ index }) => index);
}

const cellCount = (row) => separators(row).length + 1;

/** If a row has too many cells, escape the bars in its formulas and code. What is still too much joins the last cell. */
function fitted(row, columns, isHeader) {
  if (cellCount(row) <= columns) return row;
  let escaped = "";
  for (let rest = row; rest;) {
    const span = /^[`$\\]/.test(rest) && (CODE.exec(rest)?.[0] ?? formulaAt(rest, escaped)?.raw);
    const piece = span || /^(?:\\.|[^`$\\]+|.)/s.exec(rest)[0];
    escaped += span ? span.replace(BAR, (found) => (found === "|" ? "\\|" : found)) : piece;
    rest = rest.slice(piece.length);
  }
  const surplus = new Set(isHeader ? [] : separators(escaped).slice(columns - 1));
  return escaped.replace(/\|/g, (bar, index) => (surplus.has(index) ? "\\|" : bar));
}
