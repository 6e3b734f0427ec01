// Keeps the characters that Markdown would take for its own marks, where they are part of a value: options for marked.
//
// A stray star is a blemish, but "2*3*4" shown as "234" is a wrong answer. So in doubt, a character is text.

// These scripts have no spaces around bold words, so their letters beside two stars are no sign of arithmetic.
const UNSPACED = String.raw`[\p{scx=Han}\p{scx=Hiragana}\p{scx=Katakana}\p{scx=Hangul}\p{scx=Thai}]`;
const WORD = String.raw`[\p{L}\p{N}]`;
const SPACED_WORD = `(?:(?!${UNSPACED})${WORD})`;
const ENTITY = String.raw`&#?\w{1,31};`;
const ONE_STAR = String.raw`(?<!\*)\*(?!\*)`;

/** Underscores and stars that never begin or end an emphasis. */
const LITERAL_MARKS = new RegExp([
  "_", // __init__.py, _private, coef_
  String.raw`(?<=${SPACED_WORD}|[)\]}%_]|${ENTITY})\*+(?=${SPACED_WORD}|[({√_&]|[-+.]\d)`, // 2**10, (a+b)*(c+d)
  String.raw`(?<=${WORD}'?|[)\]}%.!$°_])${ONE_STAR}(?=${WORD}|[_(\[{$\\]|-\p{L}(?!\p{L}))`, // 长*宽, a.*b, x*[1], a*-b
  String.raw`(?<=\d )${ONE_STAR}(?=\d)`, // 2 *3
  String.raw`(?<=[/(\[])\*+(?=[/),\]])`, // COUNT(*), src/**/lib
  String.raw`(?<=/)${ONE_STAR}(?!${WORD})|(?<!${WORD})${ONE_STAR}(?=/|\.\w)`, // /* a comment */, *.py
  String.raw`${ONE_STAR}(?==)`, // x*=2
  String.raw`(?<=\b(?:char|int|void|float|double))${ONE_STAR}`, // char* name
].join("|"), "gu");

/** Marks after a space close nothing, but marked-cjk-friendly lets them if a CJK character follows. So that is masked. */
const AFTER_OPENING_MARKS = /(?<=\s[*~]{1,3})[^\s\p{ASCII}]/gu;

const SIGNED_NUMBER = /^ *[-+*] +[\d($][\d\s.,$%()+*/×=-]*$/;
const COMPARISON_OR_PROMPT = /^ *>(?:=|>> | ?(?!\d+[.)] )[-+$€£]?\.?\d)/;
const ENVIRONMENT = /^ *\\begin\{([a-zA-Z]+\*?)\}[^]*?(?:\\end\{\1\}|$)/;
const ESCAPED_MARK = /^\\[*_$|#`~[\]<>]/;
const PATH_OR_PATTERN = /\\[\w\\.]\S*$|\b[A-Z]:$/;

const text = (raw) => ({ type: "text", raw, text: raw });
const asLetters = (found) => "a".repeat(found.length);

/** TeX outside dollar signs or brackets is source code, which keeps its backslashes and line breaks. */
function environment(source) {
  const raw = ENVIRONMENT.exec(source)?.[0];
  return raw ? { type: "verbatim", raw } : undefined;
}

/** An HTML element is source code up to its end tag, also after blank lines, unless it wraps Markdown's code blocks. */
function htmlElement(source) {
  const name = /^ *<([a-z][\w-]*)[\s>]/i.exec(source)?.[1];
  if (!name) return undefined;
  let depth = 0;
  for (const { 1: slash, index } of source.matchAll(new RegExp(String.raw`<(/?)${name}[\s>]`, "gi"))) {
    depth += slash ? -1 : 1;
    if (depth > 0) continue;
    const raw = source.slice(0, index) + /.*/.exec(source.slice(index))[0];
    return raw.includes("\n") && !/^ *```/m.test(raw) ? { type: "verbatim", raw } : undefined;
  }
  return undefined;
}

/** Keep a backslash, unless it stands before one of Markdown's marks and outside a path or a regular expression. */
function backslash(source, earlier) {
  if (!/^\\[!-/:-@[-`{-~]/.test(source)) return undefined;
  const before = earlier.slice(-8).map(({ raw }) => raw.slice(-80)).join("");
  const endsListNumber = source[1] === "." && /(?:^|\n)\d+$/.test(before);
  const isEscape = ESCAPED_MARK.test(source) && !PATH_OR_PATTERN.test(before);
  return endsListNumber || isEscape ? undefined : text(source.slice(0, 2));
}

// A tokenizer that returns false asks marked's own, and one that returns undefined has found nothing.
export const LITERALS = {
  extensions: [
    {
      name: "verbatim",
      level: "block",
      start: (source) => /\n *\\begin\{/.exec(source)?.index,
      tokenizer: (source) => (/^ *\\begin\{[a-zA-Z]+\*?\}\S* *(?:\n|$)/.test(source) ? environment(source) : undefined),
    },
    { name: "htmlElement", level: "block", tokenizer: htmlElement },
    { name: "inlineVerbatim", level: "inline", tokenizer: (source) => (source[0] === "\\" ? environment(source) : undefined) },
    { name: "backslash", level: "inline", tokenizer: backslash },
  ],
  hooks: {
    emStrongMask: (source) => source.replace(LITERAL_MARKS, asLetters).replace(AFTER_OPENING_MARKS, asLetters),
  },
  tokenizer: {
    emStrong: (source, masked) => (masked.at(-source.length) === "*" ? false : undefined),

    /** marked's own removes each line's indentation, which gives bare Python or YAML its meaning. */
    paragraph(source) {
      const raw = this.rules.block.paragraph.exec(source)?.[0];
      const kept = raw?.replace(/\n$/, "");
      return raw ? { type: "paragraph", raw, text: kept, tokens: this.lexer.inline(kept) } : undefined;
    },

    blockquote: (source) => (COMPARISON_OR_PROMPT.test(source) ? undefined : false),

    /** The lines of a sum that is written in a column keep their signs. */
    list(source) {
      if (!SIGNED_NUMBER.test(/.*/.exec(source)[0])) return false;
      const items = source.split("\n\n", 1)[0].match(/^ *[-+*] .*/gm);
      return items.every((item) => SIGNED_NUMBER.test(item)) ? undefined : false;
    },

    /** A lone "=" or "-" on a line is an operator, and does not underline a heading. */
    lheading(source) {
      return /\n *[=-]{1,2}\s*$/.test(this.rules.block.lheading.exec(source)?.[0] ?? "") ? undefined : false;
    },

    /** "[1]: Smith" is a note, and defines no link. A label's second definition is text too, or marked would drop it. */
    def(source) {
      const label = /^ *\[([^\]]+)\]: *<?https?:/.exec(source)?.[1];
      return label && !this.lexer.tokens.links[label.toLowerCase().replace(/\s+/g, " ")] ? false : undefined;
    },
  },
};
