// One chat as this tab has it: the node's state of it, and the changes that the node has yet to get.
//
// The node keeps the chat and generates its answers (meshmoe/api/chats). All requests for a chat go through one queue, so
// a message is sent with the settings that were shown, and an older state never replaces a newer one.

import { call, isUnreachable, reason } from "../feed.js";
import { sentence } from "../format.js";
import { contentOf, documentOf } from "./attachments.js";
import { newId } from "./earlier.js";

const SAVE_PAUSE_MS = 300; // between two saves while the user types
const REQUEST_MS_MAX = 60_000;
const KEPT_ALIVE_CHARS_MAX = 15_000; // browsers send at most 64 kB for a tab that is closing

const BLANK = { revision: 0, model: "", mode: "", settings: {}, draft: { text: "", files: [], revision: 0 }, first: 0, problem: "" };

export class Conversation {
  /** `onChange` is called with the conversation whenever it needs to be shown again. */
  constructor(id, onChange) {
    this.id = id || newId();
    this.onChange = () => onChange(this);
    this.head = BLANK;
    this.turns = []; // those that are shown, each with the ids of its `versions`
    this.progress = null; // of the answer that is running
    this.draftText = "";
    this.draftRevision = 0;
    this.writer = newId();
    this.sequence = 0;
    this.unsaved = {}; // of `draft`, `model`, `mode` and the settings, by name
    this.reading = []; // the files that are being read, each {name, done}
    this.refusals = []; // why files were not attached, or why a message was not sent
    this.saveProblem = "";
    this.nodeProblem = "";
    this.isSending = false;
    this.isSaveDue = false;
    this.queue = Promise.resolve();
  }

  get isEmpty() {
    return !this.turns.length && !this.draftText && !this.hasFiles;
  }

  get hasFiles() {
    return this.head.draft.files.length + this.reading.length > 0;
  }

  get hasUnsaved() {
    return Object.keys(this.unsaved).length > 0;
  }

  /** Whether closing the tab now would lose something. */
  get isAtRisk() {
    const isLarge = this.hasUnsaved && JSON.stringify(this.unsaved).length > KEPT_ALIVE_CHARS_MAX;
    return isLarge || (this.hasUnsaved && Boolean(this.saveProblem)) || this.reading.length > 0;
  }

  /** Return the value of `model`, `mode` or a setting. */
  get(name) {
    return this.unsaved[name] ?? (name in BLANK ? this.head[name] : this.head.settings[name]) ?? "";
  }

  /** Change `draft`, `model`, `mode` or a setting. */
  set(name, value) {
    this.unsaved[name] = value;
    if (name === "draft") this.draftText = value;
    if (name === "model") this.refusals = []; // they may be about what the other model cannot read
    this.onChange();
    if (this.isSaveDue) return;
    this.isSaveDue = true;
    this.sync().then(() => setTimeout(() => {
      this.isSaveDue = false;
      if (this.hasUnsaved) this.sync();
    }, SAVE_PAUSE_MS));
  }

  request(path, method, body) {
    return call(`mesh/chats/${this.id}${path}`, method, body, { signal: AbortSignal.timeout(REQUEST_MS_MAX) });
  }

  /** Save what is unsaved, do some work, and fetch the result. Resolves to the error of the first two, or to null. */
  enqueue(work) {
    this.queue = this.queue.then(async () => {
      const error = await this.save().then(work).then(() => null, (failure) => failure);
      await this.fetchNews().catch((failure) => {
        if (failure.status === 507) this.nodeProblem = sentence(failure.message); // the page's header has the others
      });
      this.onChange();
      return error;
    });
    return this.queue;
  }

  sync() {
    return this.enqueue(() => {});
  }

  /**
   * Like `enqueue`, for a user's action, which `what` names. Its error is shown until the next one. Resolves to whether it
   * has succeeded.
   */
  async act(what, work) {
    this.refusals = [];
    const error = await this.enqueue(work);
    if (!error) return true;
    this.refusals.push(sentence(isUnreachable(error) ? `${what} has failed, because ${reason(error)}` : reason(error)));
    this.onChange();
    return false;
  }

  changes() {
    const { draft, model, mode, ...settings } = this.unsaved;
    this.sequence += 1;
    const written = { text: draft, base: this.draftRevision, writer: this.writer, sequence: this.sequence };
    return { model, mode, settings, draft: draft === undefined ? undefined : written };
  }

  async save() {
    if (!this.hasUnsaved) return;
    const sent = { ...this.unsaved };
    const receipt = await this.request("", "PATCH", this.changes()).catch((error) => {
      this.saveProblem = sentence(`Your draft and settings are not saved yet, because ${reason(error)}`);
      throw error;
    });
    this.saveProblem = "";
    const { draft, model = this.head.model, mode = this.head.mode, ...settings } = sent;
    this.head = { ...this.head, model, mode, settings: { ...this.head.settings, ...settings } };
    for (const name of Object.keys(sent)) if (this.unsaved[name] === sent[name]) delete this.unsaved[name];
    if (draft === undefined) return;
    this.draftRevision = receipt.revision;
    this.draftText = receipt.prepended + this.draftText;
    if ("draft" in this.unsaved) this.unsaved.draft = this.draftText;
  }

  /** Save without waiting for the queue, in a request that outlasts the tab. */
  saveBeforeClosing() {
    if (this.hasUnsaved) call(`mesh/chats/${this.id}`, "PATCH", this.changes(), { keepalive: true }).catch(() => {});
  }

  async fetchNews() {
    const { answer_chars: answered = 0, reasoning_chars: reasoned = 0 } = this.progress ?? {};
    const { head, path, turns, progress, problem } = await this.request(
      `?revision=${this.head.revision}&answer_chars=${answered}&reasoning_chars=${reasoned}`,
    );
    this.head = head ?? this.head;
    if (head && !("draft" in this.unsaved)) {
      this.draftText = head.draft.text;
      this.draftRevision = head.draft.revision;
    }
    if (path) {
      const byId = new Map([...this.turns, ...turns].map((turn) => [turn.id, turn]));
      this.turns = path.map(([id, versions]) => Object.assign(byId.get(id), { versions }));
    }
    if (progress) {
      const turn = this.turns.at(-1);
      const isNew = turns.includes(turn);
      turn.answer = (isNew ? "" : turn.answer) + progress.answer;
      turn.reasoning = (isNew ? "" : turn.reasoning) + progress.reasoning;
    }
    this.progress = progress;
    this.nodeProblem = problem && sentence(`The last answer is not saved yet, because ${problem}`);
  }

  /** The promises of the attachments' contents by their ids. A content never changes, but is drawn many times. */
  contents = new Map();

  /** Fetch an attachment's text and images. */
  loadFile = (file) => {
    if (!this.contents.has(file.id)) {
      const content = this.request(`/files/${file.id}`);
      content.catch(() => this.contents.delete(file.id));
      this.contents.set(file.id, content);
    }
    return this.contents.get(file.id);
  };

  /** Add files to the draft, one after the other. `takesImages` resolves to whether the model reads images. */
  attach(files, takesImages) {
    for (const file of files) this.read(file.name, async () => contentOf(file, await takesImages));
  }

  /** Read the file that has a menu of encodings again, in the one that the user has chosen there. */
  decode({ name, encoding: { menu } }, chosen) {
    this.read(name, async () => {
      const file = this.head.draft.files.find((one) => one.encoding?.menu === menu); // an earlier choice has replaced it
      if (!file) throw new Error("has been removed.");
      const { source } = await this.loadFile(file).catch((error) => {
        throw new Error(`cannot be read: ${reason(error)}.`);
      });
      this.contents.delete(file.id);
      return { ...await documentOf(name, source, false, { ...file.encoding, chosen }), replaces: file.id };
    });
  }

  /** Store the content that `prepare` resolves to, after that of the files that are being read already. */
  read(name, prepare) {
    if (!this.reading.length) this.refusals = [];
    const entry = { name };
    const store = async (content) => {
      const error = await this.enqueue(() => this.request("/files", "POST", content));
      if (error) throw new Error(`cannot be attached: ${reason(error)}.`);
    };
    entry.done = Promise.resolve(this.reading.at(-1)?.done).then(prepare).then(store).catch((error) => {
      entry.isRefused = true;
      this.refusals.push(`${name} ${error.message}`);
    }).then(() => {
      this.reading.shift();
      this.onChange();
    });
    this.reading.push(entry);
    this.onChange();
  }

  /** Remove a file of the draft. */
  detach(file) {
    return this.act(`Removing ${file.name}`, () => this.request(`/files/${file.id}`, "DELETE"));
  }

  /**
   * Send the draft once its files have been read, unless one of them is refused. `prepare` resolves to the model and its
   * abilities, the mode and the text, or throws the reason for not sending.
   */
  async send(prepare) {
    this.isSending = true;
    this.onChange();
    let isRefused = false;
    while (this.reading.length) {
      const [entry] = this.reading;
      await entry.done;
      isRefused ||= entry.isRefused;
    }
    if (!isRefused) {
      await this.act("Sending your message", async () => {
        const undecoded = this.head.draft.files.find((file) => file.encoding?.question);
        if (undecoded) throw new Error(`Choose the encoding of ${undecoded.name}, or remove it`);
        const question = await prepare();
        const files = this.head.draft.files.map(({ id }) => id);
        await this.request("/answer", "POST", { ...question, action: "send", turn: this.turns.at(-1)?.id ?? 0, files });
      });
    }
    this.isSending = false;
    this.onChange();
  }

  /** Have a turn answered again, or further. `question` resolves to the body of that request. */
  answer(question) {
    return this.act("Asking for an answer", async () => this.request("/answer", "POST", await question));
  }

  /** Delete the draft with its files. */
  async discardDraft() {
    if (this.draftText) this.set("draft", "");
    await Promise.all([this.sync(), ...this.head.draft.files.map((file) => this.detach(file))]);
  }

  stop() {
    return this.act("Stopping the answer", () => this.request("/answer", "DELETE"));
  }

  /** Show another `version` of a turn, or change the `first` turn that the model gets. */
  change(wanted) {
    return this.act("Changing the chat", () => this.request("", "PATCH", wanted));
  }
}
