// One model in the models view: where it is, whether it is loaded, how it would do on this mesh, and its actions.

import { ask, call, errorIn, isUnreachable, lines, post, reason } from "./feed.js";
import { button, copyText, element, sentence, setText, size, three } from "./format.js";

const STAGES = { checking: "Checking the files", preparing: "Copying to the other nodes", draining: "Waiting for running requests", loading: "Loading" };
const PURPOSES = { embed: "For embeddings, through the API", rerank: "For reranking, through the API" };
const RETRY_MS = 1000;
const STALLED_MS = 10_000;
const RETRYING = "The hub does not answer. Retrying";

export class Card {
  constructor(view) {
    this.view = view;
    this.title = element("h3");
    this.about = element("p", { className: "muted" });
    this.place = element("p", { className: "place" });
    this.facts = element("p", { className: "facts", text: "Checking whether it fits …" });
    this.actions = element("div", { className: "actions" });
    this.progress = element("progress", { attributes: { "aria-label": "Progress" } });
    this.step = element("p", { className: "step" });
    this.problem = element("p", { className: "word-bad", attributes: { role: "alert" } });
    this.progress.hidden = true;
    this.item = element("li", { className: "card", children: [
      element("div", { className: "about", children: [this.title, this.about, this.place, this.facts] }),
      this.actions, this.progress, this.step, this.problem,
    ] });
  }

  /** Show a row of `Models.rows`. An error stays only as long as the `circumstances` in which it has happened. */
  show(model, circumstances) {
    this.model = model;
    setText(this.title, model.short_name || model.name);
    if (model.kind in PURPOSES) setText(this.facts, PURPOSES[model.kind]);
    this.facts.hidden = !(model.kind in PURPOSES) && !this.canEstimate;
    setText(this.about, [model.description, amountOf(model), model.short_name && model.name].filter(Boolean).join(" · "));
    setText(this.place, placeOf(model));
    this.item.classList.toggle("served", model.isShared || model.loaded.length > 0);
    const now = JSON.stringify([circumstances, model.state, model.isShared, model.loaded.map(({ node }) => node)]);
    if (this.failedIn === null) this.failedIn = now;
    if (this.failedIn !== now && !this.running) setText(this.problem, "");
    this.showActions();
  }

  get canEstimate() {
    return ["served", "downloaded", "missing"].includes(this.model.state) && !(this.model.kind in PURPOSES);
  }

  async estimate() {
    this.fit = await call(`mesh/models/${encodeURIComponent(this.model.name)}`).catch((error) => ({ fits: null, verdict: reason(error) }));
    const { fits, fits_here: fitsHere, verdict, context_tokens: context, is_context_known: isKnown, tokens_per_s: speed } = this.fit;
    const facts = [
      context && `context of ${isKnown ? "" : "up to "}${context.toLocaleString("en")} tokens`,
      speed && `about ${three(Number(speed.toPrecision(2)))} tokens/s`,
    ];
    const words = (fits && "Fits this mesh") || (fitsHere && "Fits this machine") || verdict[0].toUpperCase() + verdict.slice(1);
    const shown = element("span", { text: words, className: fits || fitsHere ? "word-good" : "word-warn", attributes: { title: verdict } });
    this.facts.replaceChildren(shown, ...facts.filter(Boolean).map((fact) => ` · ${fact}`));
    this.showActions();
  }

  showActions() {
    const pause = this.isDownloading ? [button("Pause", () => this.running.abort())] : [];
    const actions = this.running ? pause : this.idleActions();
    // Equal buttons stay, so that they keep the focus and a click is not lost.
    const labels = (all) => [...all].map((one) => one.textContent).join("\n");
    if (labels(actions) !== labels(this.actions.children)) this.actions.replaceChildren(...actions);
  }

  idleActions() {
    const { state, command, kind, isShared, nodes, loaded, can_be_deleted: canBeDeleted } = this.model;
    const { mayChange, canShare } = this.view;
    const fits = this.fit?.fits !== false;
    const generates = !(kind in PURPOSES);
    const isUsable = isShared || nodes.length > 0;
    const isSharable = state === "downloaded" && generates && !isShared;
    const action = (isOffered, label, work, className) => isOffered && button(label, () => this.act(work), className);
    const copy = button("Copy", () => copyText(command, copy));
    return [
      ...(!mayChange && command && !isShared ? [element("code", { text: command }), copy] : []),
      action(mayChange && canBeDeleted && !isShared, "Delete", () => this.delete()),
      action(state === "named", "Dismiss", () => this.view.dropNamed(this.model.name)),
      action(mayChange && ["named", "missing"].includes(state), "Download", () => this.download()),
      action(mayChange && state === "interrupted", "Resume", () => this.download(), "primary"),
      action(mayChange && state === "missing" && (fits || this.fit.fits_here), "Download and use", () => this.download().then(() => this.use()), "primary"),
      action(mayChange && isShared, "Stop sharing", () => this.stopSharing()),
      action(mayChange && isSharable && fits && canShare, "Share", () => this.share()),
      action(isUsable && !loaded.length, "Load", () => this.load()),
      action(loaded.length > 0, "Unload", () => this.unload()),
      action(generates && (isUsable || (mayChange && isSharable)), "Chat", () => this.use(), "primary"),
    ].filter(Boolean);
  }

  /** Do some work in place of the card's buttons, and show how it has ended. */
  async act(work) {
    this.running = new AbortController();
    this.isDownloading = false;
    setText(this.problem, "");
    let last = "";
    let failure = null;
    try {
      await work();
    } catch (error) {
      if (error.name === "AbortError") last = "Paused.";
      else failure = error;
    }
    await this.view.refresh(); // what the work has changed is no reason to take its error away
    this.running = null;
    this.progress.hidden = true;
    setText(this.step, last);
    setText(this.problem, failure ? sentence(reason(failure)).replace(/`([^`]*)`/g, "“$1”") : "");
    this.failedIn = failure && isUnreachable(failure) ? "unreachable" : null;
    this.showActions();
    if (!this.view.isLost) this.view.arrange();
  }

  /** Download the model. Another tab may be doing that, and a paused download takes the node a moment to end. */
  async download() {
    const { name } = this.model;
    this.isDownloading = true;
    this.showStep("Starting the download");
    while (true) {
      try {
        await this.pull();
        return this.view.dropNamed(name);
      } catch (error) {
        if (!error.message.includes("is being downloaded already")) throw error;
      }
      this.showStep("Waiting for an earlier download of this model");
      await new Promise((resolve) => { setTimeout(resolve, RETRY_MS); });
    }
  }

  async pull() {
    let timer;
    let previous = "";
    try {
      for await (const line of this.stream("api/pull", { model: this.model.short_name || this.model.name })) {
        if (line.status === "success") return;
        if (JSON.stringify(line) === previous) continue; // it only keeps the connection alive
        previous = JSON.stringify(line);
        clearTimeout(timer);
        const isStarting = line.status === "pulling manifest";
        if (line.completed < line.total) timer = setTimeout(() => this.showStep(RETRYING), STALLED_MS);
        if (line.total) this.showStep("Downloading", line.completed, line.total);
        else if (line.status === "retrying") this.showStep(RETRYING);
        else this.showStep(isStarting ? "Starting the download" : "Checking the files");
      }
    } finally {
      clearTimeout(timer);
    }
  }

  /** Chat with the model: where it is if it fits, and otherwise after sharing it, if the user agrees. */
  async use() {
    this.isDownloading = false;
    if (this.model.isShared || !this.view.mayChange) return this.view.onChosen(this.model.name);
    this.showStep(STAGES.checking);
    const { model, place, text } = await call("mesh/place", "POST", { model: this.model.name });
    if (place === "mesh") {
      if (confirm(`${text}. Share it with the mesh?`)) this.view.onChosen(await this.switch(model));
    } else if (place !== "nowhere" || confirm(`${text}. Try to page it from disk, which is slow?`)) {
      this.view.onChosen(model);
    }
  }

  /** Have the node load the model, or unload it if `keepAlive` is 0. */
  keep(keepAlive) {
    return call("api/generate", "POST", { model: this.model.name, keep_alive: keepAlive, stream: false });
  }

  async load() {
    this.showStep("Loading");
    await this.keep(undefined);
  }

  async unload() {
    this.showStep("Unloading");
    await this.keep(0);
    await this.view.refresh();
    if (!this.model.loaded.length) return;
    throw new Error(this.model.isShared && !this.view.status.serving.active
      ? "It was shared to stay loaded. Stop sharing it to free its memory"
      : "It is still loaded, because it is answering requests or another machine has loaded it");
  }

  async delete() {
    if (!confirm(`Delete ${this.title.textContent} from this machine’s disk?`)) return;
    this.showStep("Deleting");
    await ask("api/delete", { ...post({ model: this.model.name }), method: "DELETE" });
  }

  async share() {
    const question = `Share ${this.title.textContent} with the mesh? The other machines copy parts of it, and it becomes everybody’s default model.`;
    if (confirm(question)) await this.switch(this.model.name);
  }

  async stopSharing() {
    if (!confirm(`Stop sharing ${this.title.textContent}, for everybody who uses the mesh? Its files stay.`)) return;
    this.showStep("Ending the sharing");
    await call("mesh/model", "DELETE", { name: this.model.shared_as || this.model.name });
  }

  /** Share a model, which sleeps when it is idle. Returns its name in the mesh. */
  async switch(name) {
    this.showStep(STAGES.checking);
    for await (const line of this.stream("mesh/model", { name, may_sleep: true })) {
      if (line.done) return line.model;
      if (Object.hasOwn(STAGES, line.stage)) this.showStep(STAGES[line.stage], line.done_bytes, line.total_bytes);
    }
  }

  /** Yield a response's lines of JSON. The caller must stop at the last one, or this throws. */
  async *stream(path, body) {
    const response = await ask(path, post(body, this.running.signal));
    const isStream = response.headers.get("content-type").includes("ndjson"); // a pull with nothing to do is not
    for await (const text of isStream ? lines(response) : [await response.text()]) {
      const line = JSON.parse(text);
      if (line.error) throw new Error(errorIn(line));
      yield line;
    }
    throw new Error("the node went away before it had finished");
  }

  showStep(words, doneBytes = 0, totalBytes = 0) {
    const isCounted = doneBytes < totalBytes;
    this.progress.hidden = false;
    if (isCounted) this.progress.value = doneBytes / totalBytes;
    else this.progress.removeAttribute("value");
    setText(this.step, isCounted ? `${words}: ${size(doneBytes)} of ${size(totalBytes)}` : `${words} …`);
    this.showActions();
  }
}

function amountOf({ state, size_bytes: bytes, disk_bytes: diskBytes }) {
  if (state === "missing") return `${bytes / 1e9} GB to download`;
  return diskBytes ? `${size(diskBytes)} on this disk` : bytes && size(bytes);
}

/** Say where a model is, and whether it is loaded. */
function placeOf({ state, isShared, isServed, nodes, loaded }) {
  if (isShared && !isServed) return "Shared by the mesh · not serving now";
  const inMemory = loaded.map(({ node, memory_bytes: bytes }) => (node ? `loaded on ${node}, with ${size(bytes)} of memory` : "loaded"));
  if (isShared) return `Shared by the mesh · ${inMemory.join(" · ") || "asleep until a request needs it"}`;
  const here = { interrupted: "Partly downloaded", copied: "Parts from when the mesh shared it" }[state];
  return [here, nodes.length && `On ${nodes.join(", ")}`, ...inMemory].filter(Boolean).join(" · ");
}
