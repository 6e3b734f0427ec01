// The models view: the models of this machine and of the mesh, the recommended ones, and a form to download any other.

import { Card } from "./card.js";
import { call, reason } from "./feed.js";
import { quoted, sentence, setText } from "./format.js";

const PASTED_COMMAND = /^(ollama|meshmoe)\s+(run|pull)\s+/; // the pages of models offer such a line to copy
const WITHOUT_PERMISSION = "This page may not download, share or delete models, so it shows the commands to run on the node's machine. "
  + "A page that you open there with “meshmoe open” may.";

export class Models {
  /** `onChosen` is called with the name of a model to chat with. */
  constructor(root, catalog, onChosen) {
    const find = (id) => root.getElementById(id);
    this.lists = { here: find("models-here"), named: find("models-named"), recommended: find("models-recommended") };
    this.none = find("models-none");
    this.form = find("pull-form");
    this.field = find("pull-name");
    this.form.addEventListener("submit", (event) => {
      event.preventDefault();
      this.getNamed(this.typedName());
    });
    this.note = find("models-note");
    this.all = find("models-all");
    this.lost = null; // why the node has sent no status
    this.onChosen = onChosen;
    this.catalog = catalog;
    this.cards = []; // one for each row of the catalog
    this.estimated = new Set(); // the cards whose estimates are for the mesh as it is
    this.round = 0;
    this.hasBeenSeen = false;
    // A download ends with its request. A switch goes on without the page.
    const isDownloading = () => this.cards.some((card) => card.running && card.isDownloading);
    addEventListener("beforeunload", (event) => isDownloading() && event.preventDefault());
  }

  get canShare() {
    return Boolean(this.status.model) || this.status.peers.length > 1;
  }

  /** Whether other nodes run, which would take parts of a download. */
  get hasPeers() {
    return this.status.peers.some(({ is_self: isSelf, state }) => !isSelf && state === "alive");
  }

  get mayChange() {
    return this.catalog.mayChange;
  }

  /** Take a status. The cards follow it even while another view is shown, because a download may be running. */
  take(status) {
    this.status = status;
    if (this.lost) this.catalog.forget();
    this.lost = null;
    this.arrange();
  }

  /** Take the cards away until the next status, because their states and their buttons would be untrue. */
  lose(error) {
    this.lost = error;
    this.arrange();
  }

  /** Say whether this view is shown. Errors go once the user has seen them and left, because their causes may be gone. */
  setShown(isShown) {
    if (this.hasBeenSeen && !isShown) for (const card of this.cards) card.forgetProblem();
    this.hasBeenSeen = isShown;
  }

  /** Estimate one model at a time, because the node reads each model's headers and plans for it. */
  async estimate(hasMeshChanged) {
    if (hasMeshChanged) this.estimated = new Set();
    this.round += 1;
    const { round, estimated } = this;
    for (const card of this.cards) {
      if (round !== this.round || this.catalog.failure || !card.model.has_estimate || estimated.has(card)) continue;
      estimated.add(card);
      await card.estimate();
    }
  }

  /** Give each row its card. A name that the user has asked for keeps its card, whichever row it has come to mean. */
  arrange() {
    const { rows } = this.catalog;
    const failure = this.lost ?? this.catalog.failure;
    this.all.hidden = Boolean(failure);
    if (failure) setText(this.note, quoted(sentence(reason(failure))));
    if (!rows || !this.status || failure) return;
    setText(this.note, this.mayChange ? "" : WITHOUT_PERMISSION);
    this.form.hidden = !this.mayChange;
    const { peers, serving } = this.status;
    const states = rows.map(({ full_name: name, state, copies }) => [name, state, copies.map(({ memory_bytes: bytes }) => bytes > 0)]);
    const circumstances = JSON.stringify([peers.map(({ node, state }) => [node, state]), serving.ready, serving.active > 0, states]);
    const unused = new Set(this.cards);
    const reuse = (matches) => [...unused].find(({ model }) => matches(model));
    this.cards = rows.map((row) => {
      const card = reuse((model) => model.asked_as.some((name) => row.asked_as.includes(name)))
        ?? reuse((model) => model.full_name === row.full_name) ?? new Card(this);
      unused.delete(card);
      card.show(row, circumstances);
      return card;
    });
    for (const [place, list] of Object.entries(this.lists)) {
      const items = this.cards.filter(({ model }) => place === (model.state === "missing" ? model.place : "here")).map(({ item }) => item);
      if (items.length !== list.children.length || items.some((item, i) => item !== list.children[i])) list.replaceChildren(...items);
    }
    this.none.hidden = this.lists.here.children.length > 0;
  }

  /** Return the card of the model that the node takes a name to mean, if the node answers. */
  async cardOf(name) {
    this.catalog.asked.add(name);
    await this.catalog.refresh();
    return this.cards.find(({ model }) => model.asked_as.includes(name));
  }

  typedName() {
    return this.field.value.trim().replace(PASTED_COMMAND, "");
  }

  /** Download a model by any name, which stays in the field until that has succeeded. */
  async getNamed(name) {
    if (!name) return;
    for (const card of this.cards) if (!card.running) this.dropNames(card); // the user has corrected them
    const card = await this.cardOf(name);
    card?.item.scrollIntoView({ block: "nearest" });
    if (!card || card.running) return;
    card.act(async () => {
      if (await card.get(name) && this.typedName() === name) this.form.reset();
    });
  }

  dropNames(card) {
    for (const name of card.model.asked_as) this.catalog.asked.delete(name);
  }

  dismiss(card) {
    if (card.model.asked_as.includes(this.typedName())) this.form.reset();
    this.dropNames(card);
  }

  /** Offer to share a model that the user has chosen in the chat, if only the whole mesh can hold it. */
  async offerSharing(name) {
    const found = await call("mesh/place", "POST", { model: name }).catch(() => null); // a message to the model reports any problem
    if (found?.place !== "mesh") return;
    const card = await this.cardOf(name);
    this.catalog.asked.delete(name);
    if (!this.mayChange || !card || card.running) return;
    location.hash = "#models";
    card.act(() => card.use());
  }
}
