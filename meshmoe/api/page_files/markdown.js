// Renders a model's Markdown. marked only tokenizes it. The DOM is built here from elements and text nodes, so HTML in
// the output is never interpreted. Nothing is loaded from other hosts: images become links.

import { DIALECT } from "./dialect.js";
import { EMPHASIS } from "./emphasis.js";
import { button, copyText, element } from "./format.js";
import { LITERALS, isBullet } from "./literals.js";
import { MATH, formula } from "./math.js";
import hljs from "./vendor/highlight.min.js";
import { Marked } from "./vendor/marked.esm.js";

const DEPTH_MAX = 30;
const COLORED_CHARS_MAX = 30_000; // longer code would take too long, because it is colored again at each update while it grows
const ESCAPED_BY_HIGHLIGHTER = { "&amp;": "&", "&lt;": "<", "&gt;": ">", "&quot;": "\"", "&#x27;": "'" };
const marked = new Marked(EMPHASIS, LITERALS, MATH, DIALECT); // later options are asked first

/** Streamed Markdown in `container`. Only its end is parsed again, which preserves the scroll position and selection. */
export class Markdown {
  constructor(container) {
    this.container = container;
    this.text = "";
    this.readChars = 0; // the length of the prefix that later text can no longer change
    this.readParts = 0;
  }

  /** Show a text, which as a rule begins with the one that is shown. */
  show(text) {
    if (text === this.text) return;
    if (!text.startsWith(this.text)) this.restart();
    this.text = text;
    this.draw();
  }

  restart() {
    this.readChars = 0;
    this.readParts = 0;
  }

  /** Parse the whole text again if it has reference links, displayed formulas or HTML, whose ends may come much later. */
  end() {
    if (!/^ {0,3}\[[^\]]+\]:|\$\$|\\\[|<\//m.test(this.text)) return;
    this.restart();
    this.draw();
  }

  draw() {
    const parts = partsOf(this.text.replace(/\r\n?/g, "\n").slice(this.readChars));
    while (this.container.children.length > this.readParts) this.container.lastElementChild.remove();
    this.container.append(...parts.filter(isShown).map((part) => directed(block(part))));
    // The last block may still grow, and may merge with the one before it.
    while (parts.filter(isShown).length > 2) {
      const part = parts.shift();
      this.readChars += part.raw.length;
      this.readParts += isShown(part) ? 1 : 0;
    }
  }
}

const isShown = ({ type }) => type !== "space";

/** Let a block of Arabic or Hebrew run from right to left. Code and formulas keep their own direction. */
function directed(made) {
  made.dir ||= "auto";
  return made;
}

function partsOf(text) {
  try {
    return marked.lexer(text);
  } catch {
    return [{ type: "text", raw: text, text }]; // it is nested too deeply for marked itself
  }
}

/** Render one block-level token. Content nested too deeply to be readable stays plain text. */
function block(token, depth = 0) {
  if (depth > DEPTH_MAX) return element("p", { text: token.raw });
  if (token.codeBlockStyle === "indented") return verbatim(token); // models fence their code, so this continues the text above
  switch (token.type) {
    case "heading": return element(`h${Math.min(6, token.depth + 2)}`, { children: inline(token.tokens) }); // below the page's own
    case "code": return token.lang === "math" ? formula({ ...token, isDisplayed: true }) : code(token);
    case "displayedMath": return formula(token);
    case "blockquote": return element("blockquote", { children: blocks(token.tokens, depth) });
    case "hr": return element("hr");
    case "html": case "verbatim": case "def": return verbatim(token);
    case "list": return list(token, depth);
    case "table": return element("div", {
      className: "scroll",
      attributes: { tabindex: "0", role: "region", "aria-label": "Table" },
      children: [element("table", { children: [
        element("thead", { children: [row("th", token.header)] }),
        element("tbody", { children: token.rows.map((cells) => row("td", cells)) }),
      ] })],
    });
    default: return element("p", { children: token.tokens ? inline(token.tokens) : [token.raw] });
  }
}

function verbatim({ raw }) {
  return element("p", { text: raw.replace(/^\n+/, "").trimEnd() });
}

function blocks(tokens, depth) {
  return tokens.filter(isShown).flatMap((token) => {
    if (token.type === "checkbox") return inline([token]);
    // Items of a tight list are not wrapped in paragraphs.
    return token.type === "text" ? inline(token.tokens ?? [token]) : [block(token, depth + 1)];
  });
}

/** A list is indented for its longest number, whose first digits would otherwise be cut off. */
function list({ ordered, items }, depth) {
  const made = element(ordered ? "ol" : "ul", { children: items.map((item) => listItem(item, depth)) });
  made.style.setProperty("--digits", items.reduce((most, item) => Math.max(most, markerOf(item).length - 1), 1));
  return made;
}

/** Return an item's number or plus sign as the model has written it, or an empty string for a bullet. */
function markerOf({ raw }) {
  return /^\s*(\d+[.)]|\+)?/.exec(raw)[1] ?? "";
}

/** An item keeps its marker, where a browser would count on, drop leading zeros, or show a bullet. */
function listItem(item, depth) {
  const made = element("li", { className: item.task && "task", children: blocks(contentOf(item), depth) });
  if (markerOf(item)) {
    made.dataset.marker = markerOf(item);
    made.style.listStyleType = `"${markerOf(item)} "`;
  }
  return made;
}

/** A line has only one marker, so a further sign is text, as in "- * matches any name". So is a star that is no bullet. */
function contentOf({ raw, text, tokens }) {
  const hasOwnStar = /^ *\* +[^\n]*\*/.test(raw) && !isBullet(/.*/.exec(raw)[0]);
  if (!hasOwnStar && !/^[-+*>#][ \t]/.test(text)) return tokens;
  const [line] = /.*/.exec(text);
  const first = { type: "text", tokens: marked.Lexer.lexInline(hasOwnStar ? `* ${line}` : line, marked.defaults) };
  return [first, ...partsOf(text.slice(line.length))];
}

/** Only in a cell is <br> a line break, because Markdown has no other way to write one there. */
function row(name, cells) {
  const withBreaks = (tokens) => tokens.map((token) => (/^<br\s*\/?>$/i.test(token.raw) ? { type: "br", raw: "\n" } : token));
  return element("tr", { children: cells.map((cell) => element(name, {
    attributes: cell.align ? { class: cell.align } : {}, children: inline(withBreaks(cell.tokens)),
  })) });
}

function inline(tokens) {
  return tokens.flatMap((token) => {
    switch (token.type) {
      case "strong": case "em": case "del": return element(token.type, { children: inline(token.tokens) });
      case "codespan": return element("code", { text: token.text, attributes: { dir: "ltr" } });
      case "math": return formula(token);
      case "br": return lineBreak(token);
      case "link": return link(token, labelOf(token));
      case "image": return link(token, [token.text || token.href]);
      case "checkbox": return token.checked ? "☑ " : "☐ ";
      case "html": case "verbatim": return element("span", { text: token.raw, className: "unset" });
      case "escape": return token.text;
      default: return token.tokens ? element("span", { children: inline(token.tokens) }) : token.raw; // also &lt; stays
    }
  });
}

/** A backslash before a break continues a line of a shell, and the spaces after one indent code. */
function lineBreak({ raw }) {
  const [before, after] = raw.split("\n");
  return [before.trim(), element("br"), after];
}

/** Brackets stay around an address and around a citation's number, which could otherwise pass for a further digit. */
function labelOf({ raw, text, tokens }) {
  if (raw.startsWith("<")) return [raw];
  return /^\d+$/.test(text) ? [`[${text}]`] : inline(tokens);
}

/** Anything but a web or mail address stays as it was written: it may be code, as in handlers[i](event). */
function link({ href: address, raw }, children) {
  if (!/^(https?:\/\/|mailto:)/i.test(address)) return raw;
  return element("a", { attributes: { href: address, target: "_blank", rel: "noopener noreferrer", title: address }, children });
}

function code({ lang, text }) {
  const language = lang?.split(/\s/)[0] ?? "";
  const copy = button("Copy", () => copyText(text, copy));
  return element("div", { className: "code", attributes: { dir: "ltr" }, children: [
    element("div", { className: "caption", children: [element("span", { text: lang || "code" }), copy] }),
    element("pre", { attributes: { tabindex: "0", role: "group", "aria-label": "Code" }, children: [colored(text, language)] }),
  ] });
}

/** Color code. highlight.js returns spans and escaped text, from which only the spans' classes are taken over. */
function colored(text, language) {
  if (text.length > COLORED_CHARS_MAX || !hljs.getLanguage(language)) return element("code", { text });
  const open = [element("code")];
  const { value } = hljs.highlight(text, { language, ignoreIllegals: true });
  for (const [piece, className] of value.matchAll(/<span class="([^"]*)">|<\/span>|[^<]+/g)) {
    if (className !== undefined) open.push(open.at(-1).appendChild(element("span", { className })));
    else if (piece === "</span>") open.pop();
    else open.at(-1).append(piece.replace(/&#?\w+;/g, (entity) => ESCAPED_BY_HIGHLIGHTER[entity]));
  }
  return open[0];
}
