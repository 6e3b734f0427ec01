// The chat view: the form for the next message, and the conversation that is shown.

import { Attachments } from "./attachments.js";
import { CONTINUED_TOKENS, Conversation } from "./conversation.js";
import { ask, post } from "./feed.js";
import { onEnter } from "./format.js";
import { exportChat } from "./history.js";
import { loadChat, onChange } from "./store.js";

const SETTINGS_KEPT = "meshmoe-settings";
const COMMAND = /^\/(set|show|clear|bye|help|\?)(\s|$)/; // those of `meshmoe run`; others, such as /no_think, are for the model

export class Chat {
  /** `onShow` is called with the conversation that is shown, whenever that or its id changes. */
  constructor(root, onShow) {
    const find = (id) => root.getElementById(id);
    this.onShow = onShow;
    this.form = find("chat-form");
    this.prompt = find("prompt");
    this.model = find("model");
    this.mode = find("mode");
    this.messages = find("messages");
    this.hint = find("chat-hint");
    this.baseHint = find("base-hint");
    this.emptyHint = find("empty-hint");
    this.notice = find("notice");
    this.unsaved = find("unsaved");
    this.send = find("send");
    this.stop = find("stop");
    this.settings = find("settings");
    this.fields = [...this.form.querySelectorAll("[name]")];
    this.attachments = new Attachments(find("shown"), () => this.showMode(), (text) => { this.notice.textContent = text; });
    this.held = new Set(); // the conversations that the store does not have as they are: running, or not saved
    this.modeChosen = false;
    this.listenToForm();
    this.listenForFiles(find("view-chat"), find("attach"), find("file"));
    find("export-unsaved").addEventListener("click", () => exportChat(this.open, "json"));
    onChange((change) => this.changed(change));
    addEventListener("pagehide", () => this.held.forEach((conversation) => conversation.save()));
    addEventListener("beforeunload", (event) => [...this.held].some(({ problem }) => problem) && event.preventDefault());
    this.show(new Conversation(this, earlierChat() ?? { settings: keptSettings() }));
    this.open.save().then(() => this.open.problem || sessionStorage.removeItem("meshmoe-chat"));
  }

  listenToForm() {
    for (const field of this.fields) field.addEventListener("input", () => this.keepSettings());
    this.settings.addEventListener("change", () => this.open.save());
    this.settings.addEventListener("invalid", () => { this.settings.open = true; }, true);
    this.prompt.addEventListener("input", () => this.prompt.setCustomValidity(""));
    onEnter(this.prompt, () => this.say());
    this.form.addEventListener("submit", (event) => {
      event.preventDefault();
      this.say();
    });
    this.mode.addEventListener("change", () => {
      this.prompt.setCustomValidity("");
      this.modeChosen = true;
      this.showMode();
    });
    this.model.addEventListener("change", () => this.choose(this.model.value));
    this.stop.addEventListener("click", () => this.open.running?.abort());
  }

  listenForFiles(view, attach, chooser) {
    const take = (files, event) => {
      if (!files.length) return;
      event?.preventDefault(); // after a drop, the browser would navigate to the file
      this.notice.textContent = "";
      this.attachments.add(files);
    };
    attach.addEventListener("click", () => chooser.click());
    chooser.addEventListener("change", () => {
      take(chooser.files);
      chooser.value = "";
    });
    // Spreadsheets and word processors copy an image of a selection along with its text.
    this.prompt.addEventListener("paste", (event) => {
      if (!event.clipboardData.types.includes("text/html") || !event.clipboardData.getData("text/plain")) take(event.clipboardData.files, event);
    });
    view.addEventListener("dragover", (event) => event.preventDefault());
    view.addEventListener("drop", (event) => take(event.dataTransfer.files, event));
  }

  /** Show a stored conversation, or a new one if `id` is empty or unknown. */
  async visit(id) {
    this.wanted = id;
    if (id ? id === this.open.id : !this.open.exchanges.length) return;
    const held = [...this.held].find((conversation) => conversation.id === id);
    const stored = id && !held ? await loadChat(id).catch(() => null) : null;
    if (id === this.wanted) this.show(held ?? new Conversation(this, stored ?? { settings: keptSettings() }));
  }

  show(conversation) {
    this.open?.box.remove();
    this.open = conversation;
    this.messages.append(conversation.box);
    for (const field of this.fields) field.value = conversation.settings[field.name] ?? "";
    // A setting that takes effect must be visible.
    this.settings.open = this.fields.some((field) => field.value && this.settings.contains(field));
    const last = conversation.exchanges.at(-1);
    if (last) this.mode.value = last.mode;
    if (last && last.model !== this.model.value) this.select(last.model);
    this.notice.textContent = "";
    this.suit();
    this.showMode();
    this.showState();
    requestAnimationFrame(() => { this.messages.scrollTop = this.messages.scrollHeight; });
    this.onShow(conversation);
  }

  /** Follow a change in the store, by the list of chats or by another tab. */
  async changed({ id, isDeleted, isOwn }) {
    const conversation = [this.open, ...this.held].find((one) => one.id === id);
    if (isDeleted && conversation) {
      conversation.isDeleted = true;
      conversation.running?.abort();
      this.held.delete(conversation);
      if (conversation === this.open) this.show(new Conversation(this, { settings: keptSettings() }));
    }
    if (isDeleted) this.held.forEach((one) => one.problem && one.save()); // there may be space for it now
    if (isDeleted || !conversation) return;
    const stored = await loadChat(id).catch(() => null);
    conversation.title = stored?.title ?? conversation.title;
    const isStale = !isOwn && stored && stored.revision !== conversation.revision;
    if (isStale && conversation === this.open && !this.held.has(conversation)) this.show(new Conversation(this, stored));
  }

  /** Offer the mesh's model and the local models that generate text. A chosen model stays while a node is down, which may have it. */
  showModels(status) {
    const wasListed = this.localModels?.includes(this.model.value);
    this.meshModel = status.model?.name;
    this.localModels = status.local_models.filter(({ kind }) => kind === "generate").map(({ name }) => name);
    this.sharesNone = status.phase === "idle";
    this.emptyHint.hidden = !this.sharesNone || this.localModels.length > 0;
    const isWhole = status.serving.ready && status.peers.every(({ state }) => state === "alive");
    if (wasListed && isWhole && !this.localModels.includes(this.model.value)) this.choose(""); // it was deleted, or is shared now
    else this.select(this.model.value);
    if (this.sharesNone && this.localModels.length && !this.model.value) this.chooseDefault().catch(() => {}); // the next status tries again
  }

  /** Without a shared model, choose the one that was run last. The node lists it first. */
  async chooseDefault() {
    const { data } = await (await ask("v1/models")).json();
    const first = data.find(({ id }) => this.localModels.includes(id));
    if (first && !this.model.value) this.choose(first.id);
  }

  select(chosen) {
    const names = [this.meshModel ?? (this.sharesNone ? "no model" : "the mesh's model"), ...new Set([...this.localModels ?? [], chosen].filter(Boolean).sort())];
    if (names.join("\n") !== this.offered) this.model.replaceChildren(...names.map((name, i) => new Option(name, i ? name : "")));
    this.offered = names.join("\n");
    this.model.options[0].hidden = Boolean(this.sharesNone && chosen);
    if (this.model.value !== chosen) this.model.value = chosen;
  }

  /** Send the next messages to a local model, or to the mesh's if the name is empty. */
  choose(name) {
    this.select(name);
    this.modeChosen = false;
    this.suit(true);
  }

  /** Adapt to the model. Unless the user has chosen a mode, use chat if it has a chat template and completion if not. */
  async suit(isChosen = false) {
    const model = this.model.value;
    if (!this.meshModel && !model) return;
    const found = await abilities(model).catch(() => null);
    if (!found || model !== this.model.value) return;
    this.attachments.takesImages = Boolean(found.images);
    this.greedy = !found.chat_template && !found.sampling; // greedy decoding suits a base model without recommended sampling settings
    this.baseHint.hidden = Boolean(found.chat_template);
    if (this.modeChosen || (this.open.exchanges.length && !isChosen)) return;
    this.mode.value = found.chat_template ? "chat" : "continue";
    this.showMode();
  }

  /** Return whether a model can be sent the images of earlier messages, and tell the user if not. */
  async takesImages(model) {
    const { images } = await abilities(model);
    if (!images) this.notice.textContent = "This model reads only text, so it does not get the images of earlier messages.";
    return images;
  }

  async say() {
    await this.attachments.reading;
    const mode = this.mode.value;
    const text = this.prompt.value || (mode === "continue" ? this.prompt.placeholder : "");
    if ((!text.trim() && this.attachments.isEmpty) || this.open.running) return;
    if (mode === "chat" && COMMAND.test(text)) {
      this.prompt.setCustomValidity("This page has no commands: the settings are below. To send this text, begin it with a space.");
    }
    if (!this.form.reportValidity()) return;
    this.prompt.value = "";
    this.notice.textContent = "";
    this.open.begin({ mode, text, ...this.attachments.take() });
  }

  started(conversation) {
    this.held.add(conversation);
    this.showState();
    this.messages.scrollTop = this.messages.scrollHeight;
    this.onShow(this.open);
  }

  saved(conversation) {
    if (conversation.problem) this.held.add(conversation);
    else if (!conversation.running) this.held.delete(conversation);
    this.showState();
    this.onShow(this.open);
  }

  ended(conversation) {
    const wasAtStop = document.activeElement === this.stop;
    this.follow(conversation, () => this.saved(conversation));
    if (wasAtStop) this.prompt.focus({ preventScroll: true });
  }

  /** Apply a change to a conversation, and keep scrolling to its end if the reader is already there. */
  follow(conversation, change) {
    const { scrollHeight, scrollTop, clientHeight } = this.messages;
    change();
    if (conversation === this.open && scrollHeight - scrollTop - clientHeight < 60) {
      requestAnimationFrame(() => { this.messages.scrollTop = this.messages.scrollHeight; });
    }
  }

  /** Apply the form's settings to this conversation, and keep them for new ones. */
  keepSettings() {
    this.open.settings = Object.fromEntries(this.fields.map(({ name, value }) => [name, value]));
    try {
      localStorage.setItem(SETTINGS_KEPT, JSON.stringify(this.open.settings));
    } catch {
      // The storage is full, so new conversations begin with the earlier settings.
    }
  }

  showMode() {
    if (!this.attachments.isEmpty) this.mode.value = "chat";
    const chatting = this.mode.value === "chat";
    this.prompt.placeholder = chatting ? "Ask the mesh something" : "telescope: an";
    this.form.elements.reasoning.hidden = !chatting;
    this.form.elements.max_tokens.placeholder = chatting ? "any" : String(CONTINUED_TOKENS);
  }

  showState() {
    const { running, exchanges, views, problem } = this.open;
    this.send.hidden = Boolean(running);
    this.stop.hidden = !running;
    this.hint.hidden = exchanges.length > 0;
    this.unsaved.hidden = !problem;
    if (this.unsaved.firstElementChild.textContent !== problem) this.unsaved.firstElementChild.textContent = problem;
    this.messages.setAttribute("aria-busy", String(Boolean(running))); // screen readers wait for the complete answer
    views.forEach((view, i) => view.showActions(!running, i === views.length - 1));
  }
}

/** Describe a local model, or the mesh's if the name is empty. /v1/models lists local models without their abilities. */
async function abilities(model) {
  const shared = model ? null : (await (await ask("v1/models")).json()).data[0]?.meshmoe;
  if (!model && !shared?.kind) return shared; // the list has no details of a model that sleeps
  const { template, capabilities, parameters } = await (await ask("api/show", post({ model: model || "default" }))).json();
  return { chat_template: template !== "{{ .Prompt }}", images: capabilities.includes("vision"), sampling: parameters };
}

function parsed(read) {
  try {
    return JSON.parse(read());
  } catch {
    return null;
  }
}

function keptSettings() {
  return parsed(() => localStorage.getItem(SETTINGS_KEPT)) ?? {};
}

/** Return the conversation that the page of an earlier release has left in this tab, or null. */
function earlierChat() {
  const exchanges = parsed(() => sessionStorage.getItem("meshmoe-chat"));
  if (!exchanges?.length) return null;
  const values = parsed(() => sessionStorage.getItem("meshmoe-chat-settings")) ?? [];
  const names = ["system", "temperature", "top_p", "top_k", "min_p", "seed", "reasoning"];
  return { title: exchanges[0].text.slice(0, 60) || "Image", exchanges, settings: Object.fromEntries(names.map((name, i) => [name, values[i]])) };
}
