// The turns of one chat on the page. A long chat appears from its end, so that it opens at once.

import { element, sentence } from "../format.js";
import { Exchange } from "./exchange.js";

const BATCH_MS = 40; // how long turns are added before the browser may draw and react
const AT_END_PIXELS = 60;

export class Transcript {
  /** `scroller` is the element that scrolls while the chat is shown. `actions` are those of each `Exchange`. */
  constructor(conversation, scroller, actions) {
    this.conversation = conversation;
    this.scroller = scroller;
    this.actions = actions;
    this.box = element("div", { className: "exchanges" });
    this.views = new Map();
    this.isGrowing = false;
  }

  get hasEditor() {
    return [...this.views.values()].some(({ editor }) => editor);
  }

  /** Show the chat's present state. A reader at its end stays there. `loading` is the node's report on its loading. */
  show(loading = "") {
    const { turns, head, progress } = this.conversation;
    const { scrollHeight, scrollTop, clientHeight } = this.scroller;
    const ids = new Set(turns.map(({ id }) => id));
    for (const [id, view] of this.views) if (!ids.has(id) && view.leave()) this.views.delete(id);
    const first = Math.max(0, turns.findIndex(({ id }) => id === head.first));
    const deadlineMs = performance.now() + BATCH_MS;
    let next = null;
    let hasPrepended = false;
    for (let index = turns.length - 1; index >= 0; index--) {
      const turn = turns[index];
      if (!this.views.get(turn.id)?.root.parentNode) {
        if (next && performance.now() > deadlineMs) {
          this.growLater(loading);
          break;
        }
        this.views.set(turn.id, new Exchange(turn, this.actions));
        this.box.insertBefore(this.views.get(turn.id).root, next);
        hasPrepended ||= this.isGrowing;
      }
      const isLast = index === turns.length - 1;
      this.views.get(turn.id).show(turn, {
        isBusy: Boolean(progress),
        isLast,
        isLeftOut: index < first,
        isFirst: first > 0 && index === first,
        canShorten: index > first && turn.mode === "chat",
        status: isLast && progress ? statusOf(progress, loading) : "",
        problem: isLast && head.problem ? sentence(`No new answer: ${head.problem}`) : "",
      });
      next = this.views.get(turn.id).root;
    }
    const wasAtEnd = scrollHeight - scrollTop - clientHeight < AT_END_PIXELS;
    if (this.scroller.scrollHeight === scrollHeight) return;
    if (wasAtEnd) this.scrollToEnd();
    else if (hasPrepended) this.scroller.scrollTop = this.scroller.scrollHeight - (scrollHeight - scrollTop);
  }

  growLater(loading) {
    clearTimeout(this.timer);
    this.timer = setTimeout(() => {
      if (!this.box.isConnected) return;
      this.isGrowing = true;
      this.show(loading);
      this.isGrowing = false;
    }, BATCH_MS);
  }

  scrollToEnd() {
    this.scroller.scrollTop = this.scroller.scrollHeight;
  }
}

/** Say what the node is doing before an answer's first token. */
function statusOf({ stage, waited_s: waited, read_tokens: read, prompt_tokens: total }, loading) {
  const count = (tokens) => tokens.toLocaleString("en");
  const words = {
    loading: loading ? `Loading the model: ${loading}` : "Loading the model",
    encoding: "Encoding images and reading the prompt",
    reading: total ? `Reading the prompt: ${count(read)} of ${count(total)} tokens` : "Reading the prompt",
  }[stage];
  return words ? `${words} … ${Math.floor(waited)} s` : "";
}
