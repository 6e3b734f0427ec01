// Formulas in a model's output: finds TeX between dollar signs or brackets, and has Temml turn it into MathML.

import { element } from "./format.js";

const CHARS_MAX = 5000;

const DISPLAYED = /^(?:\$\$((?:\\[^]|[^\\])+?)\$\$|\\\[((?:\\[^]|[^\\])+?)\\\])/;
const OPENING = /\n {0,3}(?:\$\$|\\\[) *\n/;
// Pandoc's rule keeps prices apart from formulas: no space inside either dollar sign, and no digit after the second.
const INLINE = /^(?:\$(?![\s$])((?:\\.|[^\\$`\n])*?(?:\\\S|[^\s\\$`]))\$(?!\w)|\\\(((?:\\[^]|[^\\])+?)\\\))/;
const SPACED = /^\$ ([^$`\n]+) \$(?! ?\d|[\w$])/; // as Qwen writes them

function token(type, pattern, source, isDisplayed) {
  const match = pattern.exec(source.slice(0, CHARS_MAX));
  return match ? { type, raw: match[0], text: match[1] ?? match[2], isDisplayed } : undefined;
}

/** Return the token of a formula at the start of `source`, if there is one. `before` is the text that precedes it. */
export function formulaAt(source, before) {
  if (/^\$\d[\d,.]* +\p{L}{2}/u.test(source)) return undefined; // a price with words after it
  if (/^\\\[[\w\s,.]*\\\]/.test(source)) return undefined; // escaped brackets, as around a citation
  const spaced = token("math", SPACED, source, false);
  if (spaced) return isTex(spaced.text, before) ? spaced : undefined;
  return token("math", DISPLAYED, source, true) ?? token("math", INLINE, source, false);
}

/** Tell a formula from the words between two prices or two shell prompts. */
function isTex(text, before) {
  if (/[\\^]/.test(text)) return true;
  const words = text.replace(/\{[^}]*\}/g, "").match(/\p{L}+/gu) ?? [];
  const lettersMax = /[=<>_+(]/.test(text) ? 2 : 1;
  return words.length > 0 && words.every((word) => word.length <= lettersMax) && !/\d $/.test(before.slice(-2));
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
    tokenizer: (source, earlier) => formulaAt(source, earlier.at(-1)?.raw ?? ""),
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
  return made;
}
