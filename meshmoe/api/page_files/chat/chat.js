// The chat view: the conversation that is shown, and the form for its next message.

import { isStartingOver } from "../access.js";
import { repeat } from "../feed.js";
import { element, onEnter, setText } from "../format.js";
import { removableFile } from "./attachments.js";
import { Conversation } from "./conversation.js";
import { copyAsShown } from "./copying.js";
import { encodingMenu } from "./encodings.js";
import { ModelPicker } from "./picker.js";
import { Transcript } from "./transcript.js";

const COMMAND = /^\/(set|show|clear|bye|help|\?)(\s|$)/; // those of `meshmoe run`; others, such as /no_think, are for the model
const PLACEHOLDERS = { chat: "Ask the mesh something", continue: "telescope: an" };
const CONTINUED_TOKENS = "32"; // the node's default for a completion
const RUNNING_PAUSE_MS = 60;
const IDLE_PAUSE_MS = 1000;

export class Chat {
  /** `onShow` is called with the conversation that is shown, whenever that has changed. */
  constructor(root, onShow) {
    const find = (id) => root.getElementById(id);
    this.onShow = onShow;
    this.form = find("chat-form");
    this.prompt = find("prompt");
    this.mode = find("mode");
    this.messages = find("messages");
    this.hint = find("chat-hint");
    this.baseHint = find("base-hint");
    this.emptyHint = find("empty-hint");
    this.notice = find("notice");
    this.files = find("shown");
    this.send = find("send");
    this.stop = find("stop");
    this.settings = find("settings");
    this.fields = [...this.form.querySelectorAll("[name]")];
    this.picker = new ModelPicker(find("model"), () => this.render());
    this.loading = "";
    this.hasStatus = new Promise((resolve) => { this.onStatus = resolve; });
    this.held = new Map(); // by id, the transcripts of the open conversation and of those with something unfinished
    this.menus = new Map(); // the menus of encodings that are shown, by their ids
    this.listenToForm();
    this.listenForFiles(find("view-chat"), find("attach"), find("file"));
    root.addEventListener("copy", copyAsShown);
    const each = () => [...this.held.values()];
    addEventListener("pagehide", () => each().forEach(({ conversation }) => conversation.saveBeforeClosing()));
    addEventListener("beforeunload", (event) => {
      if (!isStartingOver && each().some((one) => one.hasEditor || one.conversation.isAtRisk)) event.preventDefault();
    });
    this.wake = repeat(async () => {
      await Promise.all(each().map(({ conversation }) => (conversation === this.open || conversation.hasUnsaved) && conversation.sync()));
      return this.open?.progress ? RUNNING_PAUSE_MS : IDLE_PAUSE_MS;
    });
  }

  listenToForm() {
    for (const field of this.fields) field.addEventListener("input", () => this.open.set(field.name, field.value));
    this.settings.addEventListener("invalid", () => { this.settings.open = true; }, true);
    this.prompt.addEventListener("input", () => {
      this.prompt.setCustomValidity("");
      this.open.set("draft", this.prompt.value);
    });
    onEnter(this.prompt, () => this.say());
    this.send.addEventListener("click", () => this.say()); // no submit button, so that Enter in a setting sends nothing
    this.form.addEventListener("submit", (event) => event.preventDefault());
    this.mode.addEventListener("change", () => {
      this.prompt.setCustomValidity("");
      this.open.set("mode", this.mode.value);
    });
    this.picker.select.addEventListener("change", () => this.choose(this.picker.select.value));
    this.stop.addEventListener("click", () => this.open.stop());
  }

  listenForFiles(view, attach, chooser) {
    const take = (files, event) => {
      if (!files.length) return;
      event?.preventDefault(); // after a drop, the browser would navigate to the file
      const { open } = this;
      open.attach([...files], this.asked(open).then((asked) => asked.takes_images));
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

  /** Show the conversation with an id, or a new one if that is empty. */
  visit(id) {
    if (this.open && (id ? id === this.open.id : this.open.isEmpty)) return;
    this.transcript?.box.remove();
    this.transcript = this.held.get(id) ?? this.newTranscript(id);
    this.open = this.transcript.conversation;
    for (const [heldId, { conversation, hasEditor }] of this.held) {
      const { hasUnsaved, isSending, draftText, hasFiles, refusals } = conversation;
      if (!hasEditor && !hasUnsaved && !isSending && !draftText && !hasFiles && !refusals.length) this.held.delete(heldId);
    }
    this.held.set(this.open.id, this.transcript);
    this.messages.append(this.transcript.box);
    this.prompt.setCustomValidity("");
    this.settings.open = false;
    this.hadSettings = false;
    this.render();
    this.transcript.scrollToEnd();
    this.wake();
  }

  /** Take the conversation off the screen while the node refuses this browser. What is unsaved stays for its next key. */
  setLocked(isLocked) {
    this.messages.hidden = isLocked;
    this.form.hidden = isLocked;
  }

  /** Delete the drafts of the conversations that have been opened in this tab. */
  discardDrafts() {
    return Promise.all([...this.held.values()].map(({ conversation }) => conversation.discardDraft()));
  }

  newTranscript(id) {
    const conversation = new Conversation(id, (changed) => changed === this.open && this.render());
    const transcript = new Transcript(conversation, this.messages, {
      loadFile: conversation.loadFile,
      answer: async (question) => {
        if (!this.fields.every((field) => field.reportValidity())) return false;
        return conversation.answer(this.asked(conversation).then((asked) => ({ ...asked, ...question })));
      },
      change: async (wanted, label) => {
        const index = conversation.turns.findIndex(({ versions }) => versions.includes(wanted.version));
        await conversation.change(wanted);
        const buttons = [...transcript.views.get(conversation.turns[index]?.id)?.versions.querySelectorAll("button:enabled") ?? []];
        (buttons.find(({ ariaLabel }) => ariaLabel === label) ?? buttons[0])?.focus(); // the pressed one has left the page
      },
    });
    return transcript;
  }

  showStatus(status) {
    this.picker.take(status);
    this.loading = status.slowdowns.find(({ cause }) => cause === "loading")?.text ?? "";
    this.onStatus();
    this.render();
  }

  /** Send the open chat's next messages to a local model, or to the mesh's if the name is empty. */
  choose(name) {
    this.picker.unlisted = name;
    this.open.set("model", name);
    this.open.set("mode", "");
  }

  modelOf(conversation) {
    return this.picker.resolve(conversation.get("model"));
  }

  /** Unless the user has chosen a mode, use chat if the model has a chat template and completion if not. */
  modeOf(conversation) {
    if (conversation.hasFiles) return "chat";
    return conversation.get("mode") || (this.picker.abilities(this.modelOf(conversation))?.chats === false ? "continue" : "chat");
  }

  /** Return the part of a question that describes a conversation's model. */
  async asked(conversation) {
    await this.hasStatus;
    const model = this.modelOf(conversation);
    const { takesImages = true, isGreedy = false } = await this.picker.awaitAbilities(model) ?? {};
    return { model, takes_images: takesImages, is_greedy: isGreedy };
  }

  async say() {
    const { open, transcript } = this;
    const hasContent = open.draftText.trim() || open.hasFiles;
    if (open.progress || open.isSending || (!hasContent && this.mode.value === "chat")) return;
    if (this.mode.value === "chat" && COMMAND.test(open.draftText)) {
      this.prompt.setCustomValidity("This page has no commands: the settings are below. To send this text, begin it with a space.");
    }
    if (!this.form.reportValidity()) return;
    await open.send(async () => {
      const asked = await this.asked(open);
      const image = open.head.draft.files.find((file) => file.image_count);
      if (image && !asked.takes_images) throw new Error(`This model reads only text: remove ${image.name}, or choose a vision model`);
      return { ...asked, mode: this.modeOf(open), text: hasContent ? open.draftText : PLACEHOLDERS.continue };
    });
    if (open === this.open) transcript.scrollToEnd();
  }

  render() {
    const { open } = this;
    if (!open) return;
    const model = this.modelOf(open);
    const abilities = this.picker.abilities(model);
    const isRunning = Boolean(open.progress);
    this.picker.show(model);
    this.hint.hidden = open.turns.length > 0;
    this.emptyHint.hidden = !this.picker.hasNoModel;
    this.baseHint.hidden = abilities?.chats !== false;
    this.renderForm(isRunning);
    this.renderFiles();
    const lacksImages = abilities?.takesImages === false && open.turns.some(({ files }) => files.some((file) => file.image_count));
    const blindness = lacksImages && "This model reads only text, so it does not get the images of earlier messages.";
    setText(this.notice, [...open.refusals, open.saveProblem || open.nodeProblem, blindness].filter(Boolean).join("\n"));
    this.messages.ariaBusy = String(isRunning); // screen readers wait for the complete answer
    this.transcript.show(this.loading);
    if (isRunning && !this.wasRunning) this.wake();
    this.wasRunning = isRunning;
    this.onShow(open);
  }

  renderForm(isRunning) {
    const { open } = this;
    // Assigning an equal value would still move the caret, and end the composition of an input method.
    const setValue = (field, value) => field.value === value || (field.value = value);
    setValue(this.prompt, open.draftText);
    setValue(this.mode, this.modeOf(open));
    for (const field of this.fields) setValue(field, open.get(field.name));
    const hasSettings = this.fields.some((field) => field.value && this.settings.contains(field));
    if (hasSettings && !this.hadSettings) this.settings.open = true; // a setting that takes effect must be visible
    this.hadSettings = hasSettings;
    const chatting = this.mode.value === "chat";
    this.prompt.placeholder = PLACEHOLDERS[this.mode.value];
    this.prompt.readOnly = open.isSending;
    this.form.elements.reasoning.hidden = !chatting;
    this.form.elements.max_tokens.placeholder = chatting ? "any" : CONTINUED_TOKENS;
    if (!isRunning && document.activeElement === this.stop) this.prompt.focus({ preventScroll: true });
    this.send.hidden = isRunning;
    this.stop.hidden = !isRunning;
  }

  renderFiles() {
    const { open } = this;
    const { files } = open.head.draft;
    const waiting = open.reading.map(({ name }) => `Reading ${name}${open.isSending ? " before sending" : ""}…`);
    const shown = JSON.stringify([open.id, files.map(({ id }) => id), waiting]);
    if (shown === this.shownFiles) return;
    this.shownFiles = shown;
    const focused = this.files.contains(document.activeElement) ? document.activeElement : null;
    const menus = new Map();
    for (const file of files.filter(({ encoding }) => encoding)) {
      const menu = this.menus.get(file.encoding.menu) ?? encodingMenu(file, open.loadFile, (chosen) => open.decode(file, chosen));
      if (!waiting.length || !menu.isConnected) menu.value = file.encoding.chosen; // otherwise the user may have gone on
      menus.set(file.encoding.menu, menu);
    }
    this.menus = menus;
    const menuOf = ({ encoding }) => (encoding ? [menus.get(encoding.menu)] : []);
    this.files.replaceChildren(
      ...files.flatMap((file) => [...removableFile(file, open.loadFile, () => open.detach(file)), ...menuOf(file)]),
      ...waiting.map((text) => element("span", { text, className: "muted", attributes: { role: "status" } })),
    );
    focused?.focus();
  }
}
