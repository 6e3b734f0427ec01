// Applies the rule of words.js to the signs that begin a line, and to backticks, backslashes and HTML: options for marked.

import { isInPattern, isInWord, textOf } from "./words.js";

/** A bullet stands before words. Before only figures or signs it is an operator, or the first field of a crontab. */
export const isBullet = (line) => /[\p{L}\p{So}`]|\*\*\d/u.test(line) && !/^ *\*(?:\s+[\d*/,-]+){4}(?:\s|$)/.test(line);

const COMPARISON_OR_PROMPT = /^ *>(?:=|>> | ?(?!\d+[.)] )[-+$€£]?\.?\d)/;
const ENVIRONMENT = /^ *\\begin\{([a-zA-Z]+\*?)\}[^]*?(?:\\end\{\1\}|$)/;
const ESCAPED_MARK = /^\\[*_$|#`~[\]<>]/;
const PATH_OR_PATTERN = /\\[\w\\.]\S*$|\b[A-Z]:$/;

const text = (raw) => ({ type: "text", raw, text: raw });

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
  const before = textOf(earlier);
  const endsListNumber = source[1] === "." && /(?:^|\n)\d+$/.test(before);
  const isEscape = ESCAPED_MARK.test(source) && !PATH_OR_PATTERN.test(before) && !isInPattern(before, source);
  return endsListNumber || isEscape ? undefined : text(source.slice(0, 2));
}

/** A backtick within a word is an apostrophe. */
function backtick(source, earlier) {
  return /^`\p{L}/u.test(source) && isInWord(textOf(earlier)) ? text("`") : undefined;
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
    { name: "backtick", level: "inline", tokenizer: backtick },
  ],
  tokenizer: {
    /** marked's own removes each line's indentation, which gives bare Python or YAML its meaning. */
    paragraph(source) {
      const raw = this.rules.block.paragraph.exec(source)?.[0];
      const kept = raw?.replace(/\n$/, "");
      return raw ? { type: "paragraph", raw, text: kept, tokens: this.lexer.inline(kept) } : undefined;
    },

    blockquote: (source) => (COMPARISON_OR_PROMPT.test(source) || /^ *>+ *(?:\n(?! *>)|$)/.test(source) ? undefined : false),

    list(source) {
      if (!/^ *[-+*]/.test(source)) return false;
      const items = source.split("\n\n", 1)[0].match(/^ *[-+*](?:\s.*|$)/gm) ?? [];
      return items.some(isBullet) ? false : undefined;
    },

    /** More than three stars are a pattern or a masked value. */
    hr: (source) => (/^(?:[ \t]*\*){4}/.test(source) ? undefined : false),

    /** Number signs at the end of a heading are markup only if they balance those at its start. */
    heading(source) {
      const [raw, marks, rest] = /^ {0,3}(#{1,6})[ \t]+(\S.*)\n*/.exec(source) ?? [];
      if (!raw) return undefined;
      const title = rest.trimEnd().replace(new RegExp(` ${marks}$`), "");
      return { type: "heading", raw, depth: marks.length, text: title, tokens: this.lexer.inline(title) };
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
