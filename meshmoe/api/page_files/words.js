// The rule that tells markup from text: a sign is markup only where it is balanced, at the edges of words.
//
// A stray star is a blemish, but "2*3*4" shown as "234" is a wrong answer. So in doubt, a sign is text. This file says
// what the edge of a word is. emphasis.js, math.js and literals.js apply that to their signs.

/** Letters of the scripts that have no spaces between words, or before a word's ending. */
export const UNSPACED = String.raw`[\p{sc=Han}\p{sc=Hiragana}\p{sc=Katakana}\p{sc=Hangul}\p{sc=Thai}ー]`;

const GAP = String.raw`[\s—–…→、。，；：！？（）「」『』【】《》\p{Extended_Pictographic}]|\ufe0f`;
const OPENING = String.raw`[\p{Ps}\p{Pi}"'¿¡*~]`;
const CLOSING = String.raw`[\p{Pe}\p{Pf}\p{Pi}"'.,;:!?%°،؛؟।*~]`;

const BEFORE_WORD = new RegExp(String.raw`(?:^|${GAP}|\p{L}{2}[-:]|\*/|<br ?/?>)${OPENING}*$`, "u");
const AFTER_WORD = new RegExp(String.raw`^${CLOSING}*(?:$|${GAP}|${UNSPACED}|[\[<]|[-/:](?:\*|\p{L}{2})|['’]\p{L})`, "u");
const WORD_START = /^(?:[\p{L}\p{N}\p{Sc}\p{So}\p{Ps}\p{Pi}"'`¿¡]|[-+−*~]+[\p{L}\p{N}])/u;
const WORD_END = /(?:[\p{L}\p{N}\p{M}\p{Sc}\p{So}\p{Pe}\p{Pf}"'`%]|[\p{L}\p{N}][*~]+)[.,:!?…。，：！？]*$/u;
const IN_WORD = new RegExp(String.raw`(?!${UNSPACED})[\p{L}\p{N}]$`, "u");

const CONTEXT_CHARS = 16;
const tail = (text) => text.slice(-CONTEXT_CHARS);
const head = (text) => text.slice(0, CONTEXT_CHARS);

/** Whether a word can begin after this text. */
export const isBeforeWord = (before) => BEFORE_WORD.test(tail(before));

/** Whether a word can end before this text. */
export const isAfterWord = (after) => AFTER_WORD.test(head(after));

/** Whether a text begins with a word, which includes its quotes, brackets and sign. */
export const beginsWord = (text) => WORD_START.test(head(text));

/** Whether a text ends with a word, which includes its punctuation. */
export const endsWord = (text) => WORD_END.test(tail(text));

/** Whether a sign after this text is attached to a letter or digit, in a script that would have a space there. */
export const isInWord = (before) => IN_WORD.test(tail(before));

/** Return the end of the text of the inline tokens that marked has found so far. */
export function textOf(tokens) {
  return tokens.slice(-8).map(({ raw }) => raw.slice(-80)).join("");
}

const PATTERN = /^\W?\^\\|\\[dwsDWS](?![a-zA-Z])|\[\^?\w*?(?:a-[fz]|A-[FZ]|[01]-9)(?!\d)/;

/** Whether the word that goes on from `before` to `after` is a regular expression, whose backslashes are text. */
export const isInPattern = (before, after) => PATTERN.test(/\S*$/.exec(before)[0] + /^\S*/.exec(after.slice(0, 80))[0]);
