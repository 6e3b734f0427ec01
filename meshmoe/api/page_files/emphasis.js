// Finds *italic*, **bold** and ~~struck~~ text by the rule of words.js, in place of marked's own tokenizers.
//
// Underscores are never markup, because they are balanced and at the edges of many names, such as __init__.

import { formulaAt } from "./math.js";
import { UNSPACED, beginsWord, endsWord, isAfterWord, isBeforeWord, textOf } from "./words.js";

const CHARS_MAX = 3000; // every opening mark is searched this far for its end
const DEPTH_MAX = 5;
const MARKS = /^(?:\*{1,3}(?!\*)|~~(?!~))/;
const ENDS_UNSPACED = new RegExp(`(?:${UNSPACED}|[、。，；：！？）」』】》])$`, "u");
const BEGINS_UNSPACED = new RegExp(`^(?:${UNSPACED}|[（「『【《])`, "u");
// Two marks are seldom anything but a power, so they have an edge wherever no operand touches them, as in **Ctrl**+**C**.
const ENDS_OPERAND = /(?:[\p{L}\p{N}][([]?|[)\]}%_;/]|\d[-.])$/u;
const BEGINS_OPERAND = /^(?:[\p{L}\p{N}({_√&/@]|[-+.]\d)/u;
const C_TYPE = /\b(?:char|int|void|float|double)$/;

/** Whether marks between two texts can open. Scripts without spaces have an edge anywhere, but multiply with one star. */
function opens(before, marks, after) {
  if (!/^(?![-./:_@]+\*)\S/.test(after) || before.endsWith(marks[0])) return false;
  if (marks === "*") return isBeforeWord(before) && beginsWord(after) && !(/\d $/.test(before) && /^\d/.test(after));
  return isBeforeWord(before) || !ENDS_OPERAND.test(before) || ENDS_UNSPACED.test(before) || BEGINS_UNSPACED.test(after);
}

function closes(before, marks, after) {
  if (!/\S$/.test(before)) return false;
  if (marks === "*") return isAfterWord(after) && endsWord(before) && !BEGINS_UNSPACED.test(after) && !C_TYPE.test(before);
  if (isAfterWord(after) || !BEGINS_OPERAND.test(after)) return endsWord(before) || isAfterWord(after);
  return ENDS_UNSPACED.test(before) && !(/\p{L}$/u.test(before) && /^\d/.test(after));
}

/** Yield the further runs of a text's first character, except those in code and formulas, each as [index, marks]. */
function* runsIn(source, start) {
  const pieces = /\\[*~`$]|(`+)[^`][^]*?(?<!`)\1(?!`)|\$|\\[[(]|\*+|~+/g;
  pieces.lastIndex = start;
  for (let found = pieces.exec(source); found; found = pieces.exec(source)) {
    const { 0: piece, index } = found;
    if (piece[0] === source[0]) yield [index, piece];
    else if (/^(?:\$|\\[[(])/.test(piece)) pieces.lastIndex = index + (formulaAt(source.slice(index), source.slice(0, index))?.raw ?? piece).length;
  }
}

/**
 * Find the marks that balance the `count` marks at the start of a text, and return {end, count}, or undefined. Three stars
 * may stand for one and two at either end, and then the count is that of the outer pair.
 */
function balance(source, count) {
  const open = [count];
  let outer = count;
  for (const [index, marks] of runsIn(source, count)) {
    if (!MARKS.test(marks)) continue;
    const end = index + marks.length;
    const around = [source.slice(Math.max(0, index - 16), index), marks, source.slice(end, end + 16)];
    const isClosing = closes(...around);
    const match = isClosing ? open.lastIndexOf(marks.length) : -1;
    if (match >= 0) open.length = match;
    else if (isClosing && marks.length === 3 && open.at(-1) + open.at(-2) === 3) open.length -= 2;
    else if (isClosing && open.at(-1) === 3) open[open.length - 1] -= marks.length;
    else if (opens(...around)) open.push(marks.length);
    if (!open.length) return { end, count: outer };
    if (open.length > DEPTH_MAX) break;
    [outer] = open;
  }
  return undefined;
}

function tokenizer(whole, earlier) {
  const marks = MARKS.exec(whole)?.[0];
  if (!marks || !opens(textOf(earlier), marks, whole.slice(marks.length))) return undefined;
  const { end, count } = balance(whole.slice(0, CHARS_MAX), marks.length) ?? {};
  const text = end ? whole.slice(count, end - count) : "";
  const hasWord = /[\p{L}\p{N}\p{So}`]/u.test(text) && (beginsWord(text) || endsWord(text) || /^[#_<>\\]/.test(text));
  if (!hasWord || (/^\/|\/$/.test(text) && /\s/.test(text))) return undefined; // a masked number, or two patterns of paths
  const raw = whole.slice(0, end);
  const tokens = this.lexer.inlineTokens(text);
  if (count === 3) return { type: "em", raw, tokens: [{ type: "strong", raw, tokens }] };
  return { type: marks === "~~" ? "del" : ["em", "strong"][count - 1], raw, tokens };
}

/** The options for marked. */
export const EMPHASIS = {
  extensions: [{ name: "emphasis", level: "inline", tokenizer }],
  tokenizer: { emStrong: () => undefined, del: () => undefined },
};
