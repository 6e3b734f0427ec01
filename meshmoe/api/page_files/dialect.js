// The Markdown that models write, where it differs from GitHub's: options for marked.

import { formulaAt } from "./math.js";
import { Tokenizer } from "./vendor/marked.esm.js";

const BAR = /\\.|\|/g; // a vertical bar, or an escaped character that must be skipped
const CODE = /^(`+)[^`].*?(?<!`)\1(?!`)/;

export const DIALECT = {
  gfm: true,
  breaks: true, // poems and addresses have single line breaks
  tokenizer: {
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

const escapeBars = (text) => text.replace(BAR, (found) => (found === "|" ? "\\|" : found));

function escapeInCodeAndFormulas(row) {
  let escaped = "";
  for (let rest = row; rest;) {
    const span = /^[`$\\]/.test(rest) && (CODE.exec(rest)?.[0] ?? formulaAt(rest, escaped)?.raw);
    const piece = span || /^(?:\\.|[^`$\\]+|.)/s.exec(rest)[0];
    escaped += span ? escapeBars(span) : piece;
    rest = rest.slice(piece.length);
  }
  return escaped;
}

/** The ways to escape the bars that belong to a cell, the surest first: as in P(A|B), and as in |x| or a || b. */
const ESCAPES = [
  escapeInCodeAndFormulas,
  (row) => row.replace(/\([^()]*\)|\[[^[\]]*\]|\{[^{}]*\}/g, escapeBars),
  (row) => escapeSeparators(row, (index) => /\S/.test(row[index - 1] + row[index + 1])),
];

function escapeSeparators(row, isContent) {
  const chosen = new Set(separators(row).filter(isContent));
  return row.replace(/\|/g, (bar, index) => (chosen.has(index) ? "\\|" : bar));
}

/** Escape bars until a row has no more cells than there are columns. What is still too much joins the last cell. */
function fitted(row, columns, isHeader) {
  let fit = row;
  for (const escape of ESCAPES) {
    if (cellCount(fit) > columns && cellCount(escape(fit)) >= columns) fit = escape(fit);
  }
  return isHeader ? fit : escapeSeparators(fit, (_, number) => number >= columns - 1);
}
