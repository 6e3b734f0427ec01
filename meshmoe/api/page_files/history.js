// The list of conversations, in which each can be renamed, exported and deleted.

import { withFiles } from "./attachments.js";
import { messagesOf } from "./conversation.js";
import { button, element, onEnter } from "./format.js";
import { deleteChat, listChats, loadChat, onChange, renameChat } from "./store.js";

export class History {
  /** `held` returns the conversations of this tab that the store does not have as they are. */
  constructor(list, held) {
    Object.assign(this, { list, held, current: "", rows: new Map() });
    onChange(() => this.refresh());
  }

  /** Mark the conversation with this id as the one that is shown. */
  mark(id) {
    this.current = id;
    this.refresh();
  }

  /** Update the list. Rows stay as they are if possible, since the user may be renaming one. */
  async refresh() {
    const stored = await listChats().catch(() => []);
    const unsaved = this.held().filter((chat) => chat.problem && !stored.some(({ id }) => id === chat.id));
    const chats = [...unsaved, ...stored];
    for (const [id, row] of this.rows) {
      if (chats.some((chat) => chat.id === id)) continue;
      row.remove();
      this.rows.delete(id);
    }
    chats.forEach(({ id, title }, i) => {
      if (!this.rows.has(id)) this.rows.set(id, this.row(id));
      const row = this.rows.get(id), link = row.querySelector("a");
      if (link.textContent !== title) link.textContent = link.title = title;
      link.ariaCurrent = id === this.current ? "page" : null;
      row.querySelector(".more").ariaLabel = `Options for ${title}`;
      if (this.list.children[i] !== row) this.list.insertBefore(row, this.list.children[i] ?? null);
    });
  }

  row(id) {
    const link = element("a", { attributes: { href: `#chat/${id}` } });
    const problem = element("p", { className: "word-bad", attributes: { role: "alert" } });
    const attempt = (action) => action.catch((error) => { problem.textContent = `The browser refuses that (${error.name}).`; });
    const save = async (format) => exportChat(this.held().find((chat) => chat.id === id) ?? await loadChat(id), format);
    const actions = element("div", { className: "actions", children: [
      button("Rename", () => {
        toggle();
        rename(link, (title) => attempt(renameChat(id, title)));
      }),
      button("Delete", () => confirm(`Delete “${link.textContent}”?`) && attempt(deleteChat(id))),
      button("Export Markdown", () => attempt(save("md"))),
      button("Export JSON", () => attempt(save("json"))),
      problem,
    ] });
    const toggle = () => {
      actions.hidden = !actions.hidden;
      more.ariaExpanded = String(!actions.hidden);
      problem.textContent = "";
    };
    const more = button("⋯", toggle, "quiet more");
    toggle();
    return element("li", { children: [link, more, actions] });
  }
}

/** Replace a link by a field for its new title. Escape and an empty title keep the old one. */
function rename(link, keep) {
  const field = element("input", { attributes: { "aria-label": "Title", maxlength: "200" } });
  field.value = link.textContent;
  field.addEventListener("blur", () => {
    if (field.value.trim()) keep(field.value.trim());
    field.remove();
    link.hidden = false;
  }, { once: true });
  const end = () => {
    field.blur();
    link.focus();
  };
  onEnter(field, end);
  field.addEventListener("keydown", (event) => {
    if (event.key !== "Escape") return;
    field.value = "";
    end();
  });
  link.hidden = true;
  link.after(field);
  field.focus();
  field.select();
}

/** Download a chat as `md` for people, or as `json` for `meshmoe run --conversation` and other programs. */
export function exportChat(chat, format) {
  const text = format === "json" ? JSON.stringify(messagesOf(chat), null, 2) : markdownOf(chat);
  const address = URL.createObjectURL(new Blob([`${text}\n`], { type: format === "json" ? "application/json" : "text/markdown" }));
  const name = chat.title.replace(/[^\p{L}\p{N}]+/gu, " ").trim().slice(0, 60) || "chat";
  element("a", { attributes: { href: address, download: `${name}.${format}` } }).click();
  setTimeout(() => URL.revokeObjectURL(address), 60_000);
}

function markdownOf({ title, exchanges, settings }) {
  const turns = exchanges.flatMap(({ text, images = [], files, answer, model }) => [
    "## You", ...images.map((url) => `![attached image](${url})`), withFiles(text, files), `## ${model || "Assistant"}`, answer,
  ]);
  return [`# ${title}`, ...(settings.system?.trim() ? ["## System", settings.system] : []), ...turns].filter(Boolean).join("\n\n");
}
