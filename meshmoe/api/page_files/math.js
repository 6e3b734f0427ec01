// Formulas in a model's output: finds TeX between dollar signs or brackets, and has Temml turn it into MathML.

import { element } from "./format.js";
import { UNSPACED, isInPattern, isInWord, textOf } from "./words.js";

const CHARS_MAX = 5000;

const DISPLAYED = /^(?:\$\$((?:\\[^]|[^\\])+?)\$\$(?!\$)|\\\[((?:\\[^]|[^\\])+?)\\\])/;
const OPENING = /\n {0,3}(?:\$\$|\\\[) *\n/;
// Pandoc's rule keeps prices apart from formulas: no space inside either dollar sign, and no digit after the second.
// By the rule of words.js, the second also begins no other word, and neither is only mentioned in quotes or brackets.
const INLINE = /^(?:\$(?![\s$)\]},;:?@#"'/])((?:\\.|[^\\$`\n])*?(?:\\\S|[^\s\\$`([{"/]))\$(?![\w({@#$]|\.\d)|\\\(((?:\\[^]|[^\\])+?)\\\))/;
const SPACED = /^\$ ([^$`\n]+) \$(?! ?\d|[\w$])/; // as Qwen writes them
// In a formula, a word has an operator or nothing on each side. In prose, it has a space and then another word or value.
const WORD_IN_PROSE = /\p{L}{2}[\p{Pe}"'.,;:!?]* +(?![-+*/=<>×·÷≈≤≥≠|] )|(?<! [-+*/=<>×·÷≈≤≥≠|]) +[\p{Ps}"']*\p{L}{2}/u;
const PRICE_AND_WORDS = new RegExp(String.raw`^\d[\d,.]*(?: +\p{L}{2}|.*(?:${UNSPACED}|…))`, "u");

function token(type, pattern, source, isDisplayed) {
  const match = pattern.exec(source.slice(0, CHARS_MAX));
  if (match && /^\\\S+$/.test(match[0]) && !/\\[a-zA-Z]{2}|=/.test(match[0]) && isInPattern("", match[0])) return undefined; // \[a-z\]
  return match ? { type, raw: match[0], text: match[1] ?? match[2], isDisplayed } : undefined;
}

/** Return the token of a formula at the start of `source`, if there is one. `before` is the text that precedes it. */
export function formulaAt(source, before) {
  if (/^\\\[[\w\s,.]*\\\]/.test(source)) return undefined; // escaped brackets, as around a citation
  const spaced = token("math", SPACED, source, false);
  const found = spaced ?? token("math", DISPLAYED, source, true) ?? token("math", INLINE, source, false);
  if (!found || before.endsWith("$")) return undefined;
  if (isInWord(before) && !/^[\\^_]/.test(found.text)) return undefined; // 20$, but not CO$_2$
  if (source[0] === "\\" || /\\[a-zA-Z]/.test(found.text)) return found;
  return isProse(found.text) || (spaced && (/\d $/.test(before) || !isEquation(found.text))) ? undefined : found;
}

const withoutGroups = (text) => text.replace(/(?<=[_^])\{[^}]*\}/g, "");

/** Tell the words between two prices or two shell variables from a formula, which has operators between its words. */
function isProse(text) {
  if (!/[\p{L}\p{N}\\]|^[-+=<>]$/u.test(text) || PRICE_AND_WORDS.test(text)) return true;
  return WORD_IN_PROSE.test(withoutGroups(text).trim()) || /^\s+\p{L}{2,}\s+$/u.test(text);
}

/** Dollar signs with spaces inside, which Pandoc would leave alone, need a power or short variables between them. */
function isEquation(text) {
  const words = withoutGroups(text).match(/\p{L}+/gu) ?? [];
  const lettersMax = /[=<>_+(]/.test(text) ? 2 : 1;
  return text.includes("^") || (words.length > 0 && words.every((word) => word.length <= lettersMax));
}

/** A formula on lines of its own is a block, or its lines could pass for lists and headings. */
const extensions = [
  {
    name: "displayedMath",
    level: "block",
    start: (source) => OPENING.exec(source)?.index,
    tokenizer(source) {
      const indent = /^ {0,3}/.exec(source)[0];
      const found = token("displayedMath", DISPLAYED, source.slice(indent.length), true);
      const end = found && /^ *(?:\n|$)/.exec(source.slice(indent.length + found.raw.length));
      return end ? { ...found, raw: indent + found.raw + end[0] } : undefined;
    },
  },
  {
    name: "math",
    level: "inline",
    start: (source) => /\$|\\[[(]/.exec(source)?.index,
    tokenizer: (source, earlier) => formulaAt(source, textOf(earlier)),
  },
];

/** The options for marked. A line with only "=" in a formula does not underline the text before it as a heading. */
export const MATH = {
  extensions,
  tokenizer: {
    lheading(source) {
      return OPENING.test(this.rules.block.lheading.exec(source)?.[0] ?? "") ? undefined : false; // false asks marked's own
    },
  },
};

/** Typeset a token. TeX that is not valid stays as it was written. */
export function formula({ raw, text, isDisplayed }) {
  const made = element("span", { className: isDisplayed ? "formula displayed" : "formula", attributes: { dir: "ltr" } });
  try {
    const tex = text.replace(/\\[^]|%/g, (found) => (found === "%" ? "\\%" : found)); // TeX would drop the rest of "5% + 3"
    temml.render(tex, made, { displayMode: isDisplayed, throwOnError: true, trust: false, maxSize: [20, 200] });
  } catch {
    return element("span", { text: raw, className: "unset" });
  }
  for (const named of made.querySelectorAll("[id], [href]")) { // \label and \ref could take the page's own names
    named.removeAttribute("id");
    named.removeAttribute("href");
  }
  if (isDisplayed) made.tabIndex = 0; // it may scroll
  made.dataset.source = raw.trim();
  return made;
}
