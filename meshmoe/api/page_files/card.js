// One model in the models view: where it is, whether it is loaded, how it would do on this mesh, and its actions.

import { STAGES, isSwitching, placeOf, setProgress, stageOf, stepOf } from "./catalog.js";
import { ask, call, errorIn, isUnreachable, lines, post, reason } from "./feed.js";
import { button, copyText, element, quoted, sentence, setText, size, three } from "./format.js";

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

  /** Show a row of the catalog. An error stays only as long as the `circumstances` in which it has happened. */
  show(model, circumstances) {
    const { node, switch: change } = this.view.status;
    this.model = model;
    setText(this.title, model.name);
    if (model.kind in PURPOSES) setText(this.facts, PURPOSES[model.kind]);
    this.facts.hidden = !(model.kind in PURPOSES) && !model.has_estimate;
    setText(this.about, [model.description, amountOf(model), model.full_name !== model.name && model.full_name].filter(Boolean).join(" · "));
    setText(this.place, placeOf(model, node));
    this.item.classList.toggle("served", Boolean(model.shared) || model.state === "loaded");
    if (this.failedIn === null) this.failedIn = circumstances;
    if (this.failedIn !== circumstances) this.forgetProblem();
    if (!this.running) this.followSwitch(model.is_switch_target && isSwitching(this.view.status) && change);
    this.showActions();
  }

  forgetProblem() {
    if (!this.running) setText(this.problem, "");
  }

  /** Show the progress of a switch to this model that was started elsewhere, or else take that away. */
  followSwitch(change) {
    if (change) this.showStep(stageOf(change), change.done_bytes, change.total_bytes);
    else if (!this.progress.hidden || this.model.nodes.length) setText(this.step, ""); // "Paused." stays until it is complete
    this.progress.hidden = !change;
  }

  /** The name by which requests and the chat's menu know the model. */
  get name() {
    return this.model.shared?.name ?? this.model.copies[0]?.name ?? this.model.full_name;
  }

  /** Whether the mesh is downloading the model in parts, which goes on without the page. */
  get isMeshDownload() {
    const { status } = this.view;
    return this.model.is_switch_target && isSwitching(status) && status.switch.is_download;
  }

  async estimate() {
    const refused = (error) => error.status !== 404 && { fits: null, verdict: reason(error) };
    const fit = await call(`mesh/models/${encodeURIComponent(this.name)}`).catch(refused);
    if (!fit) return; // it has just been deleted, or its turn has ended
    this.fit = fit;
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
    const cancel = this.isMeshDownload && this.view.mayChange ? [button("Cancel", () => this.cancel())] : [];
    const actions = this.running ? [...pause, ...cancel] : [...cancel, ...this.idleActions()];
    // Equal buttons stay, so that they keep the focus and a click is not lost.
    const labels = (all) => [...all].map((one) => one.textContent).join("\n");
    if (labels(actions) !== labels(this.actions.children)) this.actions.replaceChildren(...actions);
  }

  idleActions() {
    const { state, place, command, kind, shared, copies, can_be_deleted: canBeDeleted, can_be_shared: isSharable } = this.model;
    const { mayChange, canShare, hasPeers } = this.view;
    const isSettled = !isSwitching(this.view.status) || (this.view.status.switch.is_download && !this.isMeshDownload);
    const fits = this.fit?.fits !== false;
    const generates = !(kind in PURPOSES);
    const isShared = Boolean(shared);
    const isUsable = (isShared || copies.length > 0) && state !== "unavailable";
    const action = (isOffered, label, work, className) => isOffered && button(label, () => this.act(work), className);
    const copy = button("Copy", () => copyText(command, copy));
    return [
      ...(!mayChange && command && !isShared ? [element("code", { text: command }), copy] : []),
      action(mayChange && canBeDeleted && !isShared, "Delete", () => this.delete()),
      action(place === "named", "Dismiss", () => this.view.dismiss(this)),
      action(mayChange && state === "missing", "Download", () => this.download()),
      action(mayChange && state === "interrupted", "Resume", () => (place === "peers" ? this.switch(this.model.name, true) : this.download()), "primary"),
      action(mayChange && state === "missing" && hasPeers && fits, "Share", () => this.share(true)),
      action(mayChange && place === "recommended" && (fits || this.fit.fits_here), "Download and use", async () => await this.get() && this.use(), "primary"),
      action(mayChange && isShared && isSettled, "Stop sharing", () => this.stopSharing()),
      action(mayChange && isSharable && fits && canShare, "Share", () => this.share()),
      action(isUsable && !["loaded", "loading"].includes(state), "Load", () => this.load()),
      action(state === "loaded", "Unload", () => this.unload()),
      action(generates && (isUsable || (mayChange && isSharable)), "Chat", () => this.use(), "primary"),
    ].filter(Boolean);
  }

  /** Do some work in place of the card's buttons, and show how it has ended. */
  async act(work) {
    this.running = new AbortController();
    this.isDownloading = false;
    this.isCancelled = false;
    setText(this.problem, "");
    let last = "";
    let failure = null;
    try {
      await work();
    } catch (error) {
      if (error.name === "AbortError") last = "Paused.";
      else if (!this.isCancelled) failure = error;
    }
    await this.view.catalog.refresh(); // what the work has changed is no reason to take its error away
    this.running = null;
    this.progress.hidden = true;
    setText(this.step, last);
    setText(this.problem, failure ? quoted(sentence(reason(failure))) : "");
    this.failedIn = failure && isUnreachable(failure) ? "unreachable" : null;
    this.showActions();
    this.view.arrange();
  }

  /** Download the model to this machine, or share it if it fits only the mesh and the user agrees. Returns whether that is done. */
  async get(name = this.model.name) {
    let found = null;
    if (this.view.hasPeers && this.model.state === "missing") {
      this.showStep("Checking whether it fits");
      const body = { model: name, download: this.model.place !== "recommended" };
      found = await call("mesh/place", "POST", body).catch(() => null); // the download reports what is wrong
    }
    if (found?.place !== "mesh") await this.download(name);
    else if (confirm(`${found.text}. Share it with the mesh? Each machine downloads its part.`)) await this.switch(name, true);
    else return false;
    return true;
  }

  /** End the mesh's download. The parts stay, so that it can be resumed. */
  async cancel() {
    this.isCancelled = true;
    await call("mesh/model", "DELETE", { name: this.model.full_name }).catch((error) => setText(this.problem, quoted(sentence(reason(error)))));
    await this.view.catalog.refresh();
  }

  /** Download the model. Another tab may be doing that, and a paused download takes the node a moment to end. */
  async download(name = this.model.name) {
    this.isDownloading = true;
    this.showStep("Starting the download");
    await this.view.cardOf(name);
    while (true) {
      try {
        await this.pull(name);
        await this.view.catalog.refresh();
        return this.view.dropNames(this);
      } catch (error) {
        if (error.status !== 409) throw error;
      }
      this.showStep("Waiting for an earlier download of this model");
      await new Promise((resolve) => { setTimeout(resolve, RETRY_MS); });
    }
  }

  async pull(name) {
    let timer;
    let previous = "";
    try {
      for await (const line of this.stream("api/pull", { model: name })) {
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
    if (this.model.shared || !this.view.mayChange) return this.view.onChosen(this.name);
    this.showStep(STAGES.checking);
    const { model, place, text } = await call("mesh/place", "POST", { model: this.name });
    if (place === "mesh") {
      if (!confirm(`${text}. Share it with the mesh?`)) return;
      const shared = await this.switch(model);
      this.view.onChosen(this.model.place === "created" ? model : shared); // only its own name has its Modelfile
    } else if (place !== "nowhere" || confirm(`${text}. Try to page it from disk, which is slow?`)) {
      this.view.onChosen(model);
    }
  }

  /** Have the node load the model, or unload it if `keepAlive` is 0. */
  keep(keepAlive) {
    return call("api/generate", "POST", { model: this.name, keep_alive: keepAlive, stream: false });
  }

  async load() {
    this.showStep("Loading");
    await this.keep(undefined);
  }

  async unload() {
    this.showStep("Unloading");
    await this.keep(0);
    await this.view.catalog.refresh();
    if (this.model.state !== "loaded") return;
    throw new Error(this.model.shared && !this.view.status.serving.active
      ? "It was shared to stay loaded. Stop sharing it to free its memory"
      : "It is still loaded, because it is answering requests or another machine has loaded it");
  }

  async delete() {
    if (!confirm(`Delete ${this.title.textContent} from this machine’s disk?`)) return;
    this.showStep("Deleting");
    await ask("api/delete", { ...post({ model: this.name }), method: "DELETE" });
  }

  async share(download = false) {
    const how = download ? "Each machine downloads its part" : "The other machines copy parts of it";
    const question = `Share ${this.title.textContent} with the mesh? ${how}, and it becomes everybody’s default model.`;
    if (confirm(question)) await this.switch(download ? this.model.name : this.name, download);
  }

  async stopSharing() {
    if (!confirm(`Stop sharing ${this.title.textContent}, for everybody who uses the mesh? Its files stay.`)) return;
    this.showStep("Ending the sharing");
    await call("mesh/model", "DELETE", { name: this.name });
  }

  /** Share a model, which sleeps when it is idle. With `download`, it comes from the hub. Returns its name in the mesh. */
  async switch(name, download = false) {
    this.showStep(STAGES.checking);
    for await (const line of this.stream("mesh/model", { name, may_sleep: true, ...(download && { download }) })) {
      if (line.done) {
        await this.view.catalog.refresh();
        this.view.dropNames(this);
        return line.model;
      }
      if (Object.hasOwn(STAGES, line.stage)) this.showStep(stageOf(line), line.done_bytes, line.total_bytes);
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
    this.progress.hidden = false;
    setProgress(this.progress, doneBytes, totalBytes);
    setText(this.step, stepOf(words, doneBytes, totalBytes));
    this.showActions();
  }
}

function amountOf({ state, size_bytes: bytes, disk_bytes: diskBytes }) {
  if (state === "missing") return bytes && `${bytes / 1e9} GB to download`;
  return diskBytes ? `${size(diskBytes)} on this disk` : bytes && size(bytes);
}
