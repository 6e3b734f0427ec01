// The models view: the downloaded and the recommended models, how each would do on this mesh, and downloads, switches and deletions.

import { ask, errorIn, lines, post, reason } from "./feed.js";
import { button, copyText, element, size, three } from "./format.js";

const STAGES = { checking: "Checking the files", preparing: "Copying to the other nodes", draining: "Waiting for running requests", loading: "Loading" };
const PURPOSES = { embed: "For embeddings, through the API", rerank: "For reranking, through the API" };
const PASTED_COMMAND = /^(ollama|meshmoe)\s+(run|pull)\s+/; // the pages of models offer such a line to copy
const RETRY_MS = 1000;

export class Models {
  /** `onChosen` is called with the name of a model to chat with, or with nothing after a switch of the mesh. */
  constructor(root, onChosen) {
    const find = (id) => root.getElementById(id);
    this.lists = { here: find("models-here"), named: find("models-named"), missing: find("models-recommended") };
    this.form = find("pull-form");
    this.form.addEventListener("submit", (event) => {
      event.preventDefault();
      this.getNamed(find("pull-name").value.trim().replace(PASTED_COMMAND, ""));
      this.form.reset();
    });
    this.note = find("models-note");
    Object.assign(this, { onChosen, cards: new Map(), round: 0, mesh: "", local: [], listed: [] });
    // A download ends with its request. A switch goes on without the page.
    const isDownloading = () => [...this.cards.values()].some((card) => card.running && card.isDownloading);
    addEventListener("beforeunload", (event) => isDownloading() && event.preventDefault());
  }

  /** Refresh the list if the mesh has changed since it was shown. */
  show(status) {
    const nodes = status.peers.map((peer) => [peer.node, peer.state, peer.read_bytes_per_s > 0]);
    this.local = status.local_models.map(({ name }) => name);
    this.canShare = Boolean(status.model) || status.peers.length > 1;
    const mesh = JSON.stringify([status.model?.digest, status.serving.ready, nodes, this.local]);
    if (mesh !== this.mesh) this.refresh();
    this.mesh = mesh;
  }

  /** Have the next status refresh the list. */
  forget() {
    this.mesh = "";
  }

  async refresh() {
    const round = ++this.round;
    try {
      const { models, others, may_change: mayChange } = await (await ask("mesh/models")).json();
      if (round !== this.round) return;
      this.note.textContent = mayChange ? "" : "This page may not download or switch models, so it shows the commands to run on the "
        + "node's machine. A page that you open there with “meshmoe open” may do both.";
      this.form.hidden = !mayChange;
      this.listed = [...models, ...others];
      this.arrange(mayChange);
      for (const model of models) { // one at a time, because the node reads each model's headers and plans for it
        await this.cards.get(model.name).estimate();
        if (round !== this.round) return;
      }
    } catch (error) {
      this.note.textContent = reason(error);
      this.forget();
    }
  }

  /** Download a model by any name. It has a card of its own until that has succeeded. */
  getNamed(name) {
    if (!name) return;
    const isNamed = ({ model }) => model.name === name || model.short_name === name;
    if (![...this.cards.values()].some(isNamed)) {
      const card = new Card(this);
      card.show({ name, state: "named" }, true);
      this.cards.set(name, card);
      this.arrange(true);
    }
    const card = [...this.cards.values()].find(isNamed);
    card.item.scrollIntoView({ block: "nearest" });
    if (!card.running) card.act(() => card.download());
  }

  /** Offer a switch of the mesh if only that can hold a model that the user has chosen in the chat. */
  async offerSwitch(name) {
    const found = await placeOf(name).catch(() => null); // a message to the model reports any problem
    if (found?.place !== "mesh") return;
    location.hash = "#models";
    await this.refresh();
    const card = this.cards.get(name);
    if (card?.mayChange && !card.running) card.act(() => card.use());
  }

  arrange(mayChange) {
    const isListed = ({ name }) => this.listed.some((one) => one.name === name);
    const named = [...this.cards.values()].map(({ model }) => model).filter((one) => one.state === "named" && !one.isDone && !isListed(one));
    const models = [...this.listed, ...named];
    const cards = models.map(({ name }) => this.cards.get(name) ?? new Card(this));
    cards.forEach((card, i) => card.show(models[i], mayChange));
    this.cards = new Map(cards.map((card) => [card.model.name, card]));
    for (const [kind, list] of Object.entries(this.lists)) {
      const items = cards.filter(({ model }) => kind === (model.state in this.lists ? model.state : "here")).map(({ item }) => item);
      if (items.length !== list.children.length || items.some((item, i) => item !== list.children[i])) list.replaceChildren(...items);
    }
  }
}

/** Ask the node where a model would run. */
async function placeOf(name) {
  return (await ask("mesh/place", post({ model: name }))).json();
}

/** One model in the list. */
class Card {
  constructor(view) {
    this.view = view;
    this.title = element("h3");
    this.about = element("p", { className: "muted" });
    this.facts = element("p", { className: "facts", text: "Checking whether it fits …" });
    this.actions = element("div", { className: "actions" });
    this.progress = element("progress", { attributes: { "aria-label": "Progress" } });
    this.step = element("p", { className: "step" });
    this.problem = element("p", { className: "word-bad", attributes: { role: "alert" } });
    this.progress.hidden = true;
    this.item = element("li", { className: "card", children: [
      element("div", { className: "about", children: [this.title, this.about, this.facts] }),
      this.actions, this.progress, this.step, this.problem,
    ] });
  }

  show(model, mayChange) {
    Object.assign(this, { model, mayChange });
    this.title.textContent = model.short_name || model.name;
    const amount = model.state === "missing" ? `${model.size_bytes / 1e9} GB to download` : model.size_bytes && size(model.size_bytes);
    this.facts.hidden = model.state === "named";
    if (model.kind) this.facts.textContent = PURPOSES[model.kind];
    this.about.textContent = [model.description, amount, model.short_name && model.name].filter(Boolean).join(" · ");
    this.item.classList.toggle("served", model.state === "served");
    this.showActions();
  }

  async estimate() {
    try {
      this.fit = await (await ask(`mesh/models/${encodeURIComponent(this.model.name)}`)).json();
    } catch (error) {
      this.fit = { fits: null, verdict: reason(error) };
    }
    const { fits, verdict, context_tokens: context, is_context_known: isKnown, tokens_per_s: speed } = this.fit;
    const facts = [
      context && `context of ${isKnown ? "" : "up to "}${context.toLocaleString("en")} tokens`,
      speed && `about ${three(Number(speed.toPrecision(2)))} tokens/s`,
    ];
    const words = fits ? "Fits this mesh" : verdict[0].toUpperCase() + verdict.slice(1);
    const shown = element("span", { text: words, className: fits ? "word-good" : "word-warn", attributes: { title: verdict } });
    this.facts.replaceChildren(shown, ...facts.filter(Boolean).map((fact) => ` · ${fact}`));
    this.showActions();
  }

  showActions() {
    const { state, name, command, kind: purpose } = this.model, fits = this.fit?.fits !== false;
    const action = (label, work, kind) => button(label, () => this.act(work), kind);
    const deletion = this.mayChange && this.model.can_be_deleted ? [action("Delete", () => this.delete())] : [];
    let actions;
    if (this.running) {
      actions = this.isDownloading ? [button("Pause", () => this.running.abort())] : [];
    } else if (purpose) {
      actions = deletion;
    } else if (state === "served") {
      actions = [element("span", { text: "In use", className: "badge" })];
    } else if (!this.mayChange) {
      const copy = button("Copy", () => copyText(command, copy));
      const chat = this.view.local.includes(name) ? [button("Chat", () => this.view.onChosen(name))] : [];
      actions = [...chat, element("code", { text: command }), copy];
    } else if (state === "named") {
      actions = [action("Download", () => this.download()), action("Dismiss", () => { this.model.isDone = true; })];
    } else if (state === "missing") {
      const downloadAndUse = () => this.download().then(() => this.use());
      actions = [action("Download", () => this.download()), ...(fits ? [action("Download and use", downloadAndUse, "primary")] : [])];
    } else {
      actions = [
        ...deletion,
        ...(fits && this.view.canShare ? [action("Use on the mesh", () => this.switch(false))] : []),
        action("Chat", () => this.use(), "primary"),
      ];
    }
    // Equal buttons stay, so that they keep the focus and a click is not lost.
    const labels = (all) => [...all].map((one) => one.textContent).join("\n");
    if (labels(actions) !== labels(this.actions.children)) this.actions.replaceChildren(...actions);
  }

  /** Do some work in place of the card's buttons, and show how it has ended. */
  async act(work) {
    this.running = new AbortController();
    this.isDownloading = false;
    this.problem.textContent = "";
    let last = "";
    try {
      await work();
    } catch (error) {
      if (error.name === "AbortError") last = "Paused. The next download resumes here.";
      else this.problem.textContent = reason(error);
    }
    this.running = null;
    this.progress.hidden = true;
    this.step.textContent = last;
    this.showActions();
    this.view.refresh();
  }

  /** Download the model. Another tab may be doing that, and a paused download takes the node a moment to end. */
  async download() {
    this.isDownloading = true;
    this.showStep("Starting the download");
    while (true) {
      try {
        return await this.pull();
      } catch (error) {
        if (!error.message.includes("is being downloaded already")) throw error;
      }
      this.showStep("Waiting for an earlier download of this model");
      await new Promise((resolve) => { setTimeout(resolve, RETRY_MS); });
    }
  }

  async pull() {
    for await (const line of this.stream("api/pull", { model: this.model.short_name || this.model.name })) {
      this.model.isDone = line.status === "success";
      if (this.model.isDone) return;
      if (line.total) this.showStep("Downloading", line.completed, line.total);
      else this.showStep(line.status === "pulling manifest" ? "Starting the download" : "Checking the files");
    }
  }

  /** Chat with the model: on this machine if it fits, and otherwise after a switch of the mesh, if the user agrees. */
  async use() {
    this.isDownloading = false;
    this.showStep(STAGES.checking);
    const { model, place, text } = await placeOf(this.model.name);
    if (place === "mesh") {
      if (confirm(`${text}. Switch the mesh to it?`)) await this.switch(true, model);
    } else if (place !== "nowhere" || confirm(`${text}. Try to page it from disk, which is slow?`)) {
      this.view.onChosen(place === "shared" ? "" : model);
    }
  }

  async delete() {
    if (!confirm(`Delete ${this.title.textContent} from this machine’s disk?`)) return;
    this.showStep("Deleting");
    await ask("api/delete", { ...post({ model: this.model.name }), method: "DELETE" });
  }

  /** Share the model, which then stays loaded unless it `maySleep`. */
  async switch(maySleep, name = this.model.name) {
    this.showStep(STAGES.checking);
    for await (const line of this.stream("mesh/model", { name, may_sleep: maySleep })) {
      if (line.done) return this.view.onChosen("");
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
    this.step.textContent = isCounted ? `${words}: ${size(doneBytes)} of ${size(totalBytes)}` : `${words} …`;
    this.showActions();
  }
}
