// The list of conversations, in which each can be renamed, exported and deleted.

import { ask, belongTo, call, isUnreachable, reason, repeat } from "../feed.js";
import { button, element, onEnter, sentence, setText } from "../format.js";
import { hasEarlierChats, importEarlierChats } from "./earlier.js";

const PAUSE_MS = 2000;
const IMPORT_PAUSE_MS = 30_000; // after the node has refused a chat

export class History {
  /**
   * `problem` is the element for errors, and `signOut` a button. `offer` asks whether to import chats. `told.deleted` is
   * called with the id of a chat that the user has deleted, and `told.locked` with whether this browser has lost its access.
   */
  constructor(list, problem, signOut, offer, told) {
    this.list = list;
    this.problem = problem;
    this.signOut = signOut;
    this.told = told;
    this.outcome = ""; // the error or the warning of the user's last action
    this.current = "";
    this.stamp = "";
    this.rows = new Map();
    this.importDueMs = 0;
    this.importProblem = "";
    this.offer = offer;
    this.mayShare = false;
    offer.querySelector("button").addEventListener("click", () => {
      this.mayShare = true;
      this.importChats(true);
    });
    this.refresh = repeat(async () => {
      await this.fetchList();
      return PAUSE_MS;
    });
  }

  /** Mark the conversation with this id as the one that is shown. */
  mark(id) {
    if (id && id !== this.current) this.outcome = "";
    this.rows.get(this.current)?.firstElementChild.removeAttribute("aria-current");
    this.rows.get(id)?.firstElementChild.setAttribute("aria-current", "page");
    this.current = id;
  }

  async fetchList() {
    try {
      const { stamp, chats, person, is_shared: isShared } = await call(`mesh/chats?stamp=${this.stamp}`);
      this.stamp = stamp;
      belongTo(person);
      this.told.locked(false);
      this.signOut.hidden = !person; // a guest would lose its chats
      if (chats) this.show(chats);
      setText(this.problem, this.outcome || this.importProblem);
      if (performance.now() >= this.importDueMs) this.importChats(isShared);
    } catch (error) {
      if (error.status === 507) this.told.locked(false); // the node knows this browser, but cannot read its chats
      if (error.status === 401 && this.stamp) {
        this.told.locked(true);
        this.show([]);
        this.stamp = "";
        this.outcome = "";
        this.importDueMs = 0; // the next key may be another person's
      }
      const isInHeader = isUnreachable(error) || error.status === 401;
      setText(this.problem, isInHeader ? this.outcome : sentence(error.message));
    }
  }

  /** Move an earlier release's chats to the node. If others would see them there, that waits for the user's consent. */
  async importChats(isShared) {
    this.importDueMs = Infinity;
    try {
      const mustAsk = isShared && !this.mayShare;
      this.offer.hidden = !mustAsk || !await hasEarlierChats();
      if (!mustAsk) await importEarlierChats();
      this.importProblem = "";
    } catch (error) {
      this.importProblem = sentence(`Some chats are still only in this browser, because ${reason(error)}`);
      this.importDueMs = performance.now() + IMPORT_PAUSE_MS;
    }
    this.refresh();
  }

  /** Update the list. Rows stay as they are if possible, since the user may be renaming one. */
  show(chats) {
    const ids = new Set(chats.map(({ id }) => id));
    for (const [id, row] of this.rows) {
      if (ids.has(id)) continue;
      row.remove();
      this.rows.delete(id);
    }
    let next = this.list.firstElementChild;
    for (const { id, title } of chats) {
      if (!this.rows.has(id)) this.rows.set(id, this.row(id));
      const row = this.rows.get(id);
      const link = row.firstElementChild;
      if (link.title !== title) {
        link.textContent = title;
        link.title = title;
        row.querySelector(".more").ariaLabel = `Options for ${title}`;
      }
      if (row === next) next = row.nextElementSibling;
      else this.list.insertBefore(row, next);
    }
    this.mark(this.current);
  }

  row(id) {
    const link = element("a", { attributes: { href: `#chat/${id}` } });
    const toggle = () => {
      const shown = row.querySelector(".actions");
      if (shown) shown.remove();
      else row.append(this.actions(id, link, toggle));
      more.ariaExpanded = String(!shown);
    };
    const more = button("⋯", toggle, "quiet more");
    more.ariaExpanded = "false";
    const row = element("li", { children: [link, more] });
    return row;
  }

  actions(id, link, close) {
    const attempt = async (what, action) => {
      const failure = (error) => `${what} “${link.title}” has failed, because ${reason(error)}`;
      const problem = await action.then((result) => result?.warning, failure);
      this.outcome = problem ? sentence(problem) : "";
      setText(this.problem, this.outcome);
      this.refresh();
    };
    const remove = async () => {
      const result = await call(`mesh/chats/${id}`, "DELETE");
      this.told.deleted(id);
      return result;
    };
    return element("div", { className: "actions", children: [
      button("Rename", () => {
        close();
        rename(link, (title) => attempt("Renaming", call(`mesh/chats/${id}`, "PATCH", { title })));
      }),
      button("Delete", () => confirm(`Delete “${link.title}”?`) && attempt("Deleting", remove())),
      button("Export Markdown", () => attempt("Exporting", exportChat(id, link.title, "md"))),
      button("Export JSON", () => attempt("Exporting", exportChat(id, link.title, "json"))),
    ] });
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
async function exportChat(id, title, format) {
  const address = URL.createObjectURL(await (await ask(`mesh/chats/${id}/export?format=${format}`)).blob());
  const name = title.replace(/[^\p{L}\p{N}]+/gu, " ").trim().slice(0, 60) || "chat";
  element("a", { attributes: { href: address, download: `${name}.${format}` } }).click();
  setTimeout(() => URL.revokeObjectURL(address), 60_000);
}
