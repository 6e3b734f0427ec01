// One conversation: its exchanges, their place on the page, the request that generates an answer, and its saving.
//
// An exchange is one request and its output: {model, mode, text, images, files, answer, reasoning, note, failed, cut}.
// `model` is empty for the mesh's model, and `cut` is true if the output can be continued. The settings are the values of
// the form's fields by their names. An answer goes on while the user looks at another conversation.

import { withFiles } from "./attachments.js";
import { Exchange } from "./exchange.js";
import { ask, events, post, reason } from "./feed.js";
import { element } from "./format.js";
import { newId, saveChat } from "./store.js";

export const CONTINUED_TOKENS = 32; // unlike a chat answer, a completion does not end by itself, and a small model soon repeats itself
const SAMPLING = ["temperature", "top_p", "top_k", "min_p", "seed"];
const SAVE_MS = 1000; // the most of an answer that is lost if the tab is closed
const TITLE_CHARS = 60;

export class Conversation {
  /** `panel` is the `Chat`, which shows it and has the chosen model. The rest is a chat from the store, or part of one. */
  constructor(panel, { id = newId(), title = "", revision = 0, exchanges = [], settings }) {
    Object.assign(this, { panel, id, title, revision, exchanges, settings, running: null, problem: "", isDeleted: false });
    this.box = element("div", { className: "exchanges" });
    this.views = exchanges.map((exchange) => this.view(exchange));
    this.saving = Promise.resolve();
  }

  view(exchange) {
    return new Exchange(this.box, exchange, {
      goOn: () => this.write(),
      again: () => this.replace(exchange, exchange.text),
      edit: (text) => this.replace(exchange, text),
    });
  }

  begin({ mode, text, images = [], files = [] }) {
    this.title ||= [...(text.trim() || files[0]?.name || "Image").replace(/\s+/g, " ")].slice(0, TITLE_CHARS).join("");
    this.exchanges.push({ model: this.panel.model.value, mode, text, images, files, answer: "", reasoning: "" });
    this.views.push(this.view(this.exchanges.at(-1)));
    return this.write();
  }

  /** Send a message again. If others have followed it, this happens in a copy, so that they are not lost. */
  replace(exchange, text) {
    if (this.running) return;
    if (exchange === this.exchanges.at(-1)) {
      this.replaceLast(text);
      return;
    }
    const exchanges = structuredClone(this.exchanges.slice(0, this.exchanges.indexOf(exchange)));
    const title = `${this.title.replace(/ \(edited\)$/, "")} (edited)`;
    const copy = new Conversation(this.panel, { title, exchanges, settings: this.settings });
    this.panel.show(copy);
    copy.begin({ ...exchange, text });
  }

  /** Send the last message again. If it is unchanged and the request fails without any output, its old answer stays. */
  async replaceLast(text) {
    const old = this.takeLast();
    await this.begin({ ...old, text });
    const { failed, answer, note } = this.exchanges.at(-1);
    if (!failed || answer || text !== old.text) return;
    this.takeLast();
    this.exchanges.push({ ...old, note, failed });
    this.views.push(this.view(this.exchanges.at(-1)));
    this.save();
  }

  takeLast() {
    this.views.pop().remove();
    return this.exchanges.pop();
  }

  /** Generate the answer of the last exchange, or continue it. */
  async write() {
    const exchange = this.exchanges.at(-1), view = this.views.at(-1);
    const limit = Number(this.settings.max_tokens) || (exchange.mode === "chat" ? undefined : CONTINUED_TOKENS);
    this.running = new AbortController();
    view.begin();
    this.panel.started(this);
    this.save();
    let savedMs = performance.now();
    try {
      for await (const chunk of this.chunks(exchange, limit)) {
        this.panel.follow(this, () => view.add(chunk));
        if (performance.now() - savedMs < SAVE_MS) continue;
        savedMs = Infinity;
        this.save(true).then(() => { savedMs = performance.now(); });
      }
      const isFull = exchange.cut && view.report?.completion_tokens !== limit;
      this.panel.follow(this, () => view.end(isFull ? "Cut off, because the context is full. Choose New chat to start again." : "", isFull));
      exchange.cut &&= !isFull;
    } catch (error) {
      const stopped = error.name === "AbortError";
      const isFull = error.code === "context_length_exceeded" && this.exchanges.length > 1;
      view.end(stopped ? "stopped" : reason(error) + (isFull ? "; or choose New chat" : ""), !stopped);
    }
    await this.save(false, true);
    this.running = null;
    this.panel.ended(this);
  }

  async *chunks(exchange, limit) {
    const chatting = exchange.mode === "chat", { settings } = this;
    const response = await ask(chatting ? "v1/chat/completions" : "v1/completions", post({
      ...(chatting ? await this.request() : { prompt: exchange.text + exchange.answer, temperature: this.panel.greedy ? 0 : undefined }),
      ...Object.fromEntries(SAMPLING.filter((name) => settings[name]).map((name) => [name, Number(settings[name])])),
      reasoning_effort: (chatting && settings.reasoning) || undefined,
      model: exchange.model || undefined, max_tokens: limit, stream: true, stream_options: { include_usage: true }, return_progress: true,
    }, this.running.signal));
    for await (const data of events(response)) {
      if (data === "[DONE]") return;
      const chunk = JSON.parse(data);
      if (chunk.error) throw Object.assign(new Error(chunk.error.message), { code: chunk.error.code });
      yield chunk;
    }
    throw new Error("the node ended the stream before the answer was complete");
  }

  /** Build the messages of the next request. Earlier messages that got no answer are left out. */
  async request() {
    const open = this.exchanges.at(-1);
    let earlier = this.exchanges.filter((each) => each !== open && each.mode === "chat" && each.answer);
    if (earlier.some(({ images }) => images?.length) && !await this.panel.takesImages(open.model)) earlier = earlier.map(withoutImages);
    const messages = messagesOf({ exchanges: [...earlier, open], settings: this.settings });
    return { messages, continue_final_message: open.answer ? true : undefined };
  }

  /** Write the conversation to the store. Until `isComplete`, a running answer is stored as if it had been stopped. */
  save(isQuiet = false, isComplete = !this.running) {
    const exchanges = this.exchanges.map((exchange) => ({ ...exchange }));
    if (!isComplete) Object.assign(exchanges.at(-1), { note: "stopped", cut: true });
    this.saving = this.saving.then(async () => {
      if (this.isDeleted || !exchanges.length) return;
      try {
        Object.assign(this, await saveChat({ ...this, exchanges }, isQuiet), { problem: "" });
      } catch (error) {
        this.problem = error.name === "QuotaExceededError"
          ? "This chat is not saved, because the browser's storage is full. Export it, or delete older chats."
          : `This chat is not saved, because the browser refuses to store it (${error.name}). Export it to keep it.`;
      }
      this.panel.saved(this);
    });
    return this.saving;
  }
}

function withoutImages({ text, images = [], ...rest }) {
  return { ...rest, text: "[An image that you cannot see]\n".repeat(images.length) + text };
}

/** Return a chat as messages in OpenAI's format, which `meshmoe run --conversation` reads too. */
export function messagesOf({ exchanges, settings }) {
  const messages = exchanges.flatMap(({ text, images = [], files, answer }) => {
    const whole = withFiles(text, files);
    const parts = [...images.map((url) => ({ type: "image_url", image_url: { url } })), { type: "text", text: whole }];
    return [{ role: "user", content: images.length ? parts : whole }, ...(answer ? [{ role: "assistant", content: answer }] : [])];
  });
  return settings.system?.trim() ? [{ role: "system", content: settings.system }, ...messages] : messages;
}
