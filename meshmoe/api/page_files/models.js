// The models view: the models of this machine and of the mesh, the recommended ones, and a form to download any other.

import { Card } from "./card.js";
import { call, reason } from "./feed.js";
import { sentence, setText } from "./format.js";

const PASTED_COMMAND = /^(ollama|meshmoe)\s+(run|pull)\s+/; // the pages of models offer such a line to copy
const STALE_MS = 10_000; // a terminal may interrupt a download, which the status does not show
const WITHOUT_PERMISSION = "This page may not download, share or delete models, so it shows the commands to run on the node's machine. "
  + "A page that you open there with “meshmoe open” may.";

export class Models {
  /** `onChosen` is called with the name of a model to chat with. */
  constructor(root, onChosen) {
    const find = (id) => root.getElementById(id);
    this.lists = { here: find("models-here"), named: find("models-named"), missing: find("models-recommended") };
    this.none = find("models-none");
    this.form = find("pull-form");
    this.field = find("pull-name");
    this.form.addEventListener("submit", (event) => {
      event.preventDefault();
      this.getNamed(this.typedName());
    });
    this.note = find("models-note");
    this.onChosen = onChosen;
    this.cards = new Map();
    this.listed = []; // by the node: those on its disk, and the recommended ones
    this.named = new Set(); // by the user, until they have been downloaded
    this.round = 0;
    this.forget();
    // A download ends with its request. A switch goes on without the page.
    const isDownloading = () => [...this.cards.values()].some((card) => card.running && card.isDownloading);
    addEventListener("beforeunload", (event) => isDownloading() && event.preventDefault());
  }

  get canShare() {
    return Boolean(this.status.model) || this.status.peers.length > 1;
  }

  /** Show a status, and fetch the list again if the mesh has changed since it was shown. */
  show(status) {
    this.status = status;
    const nodes = status.peers.map((peer) => [peer.node, peer.state, peer.read_bytes_per_s > 0]);
    const mesh = JSON.stringify([status.model?.digest, status.shared_models, status.serving.ready, nodes, status.local_models.map(({ name }) => name)]);
    if (mesh !== this.mesh) this.refresh().then(() => this.estimate());
    else if (performance.now() > this.staleMs) this.refresh();
    else this.arrange();
    this.mesh = mesh;
  }

  /** Have the next status fetch the list and the estimates. */
  forget() {
    this.mesh = "";
  }

  /** Fetch the list and the status. */
  async refresh() {
    this.staleMs = performance.now() + STALE_MS;
    try {
      const { models, others, may_change: mayChange } = await call("mesh/models");
      this.status = await call("mesh/status");
      this.listed = [...models, ...others];
      this.mayChange = mayChange;
      this.isLost = false;
      this.form.hidden = !mayChange;
      setText(this.note, mayChange ? "" : WITHOUT_PERMISSION);
      this.arrange();
    } catch (error) {
      this.isLost = true;
      setText(this.note, sentence(reason(error)));
      this.forget();
    }
  }

  /** Estimate one model at a time, because the node reads each model's headers and plans for it. */
  async estimate() {
    this.round += 1;
    const { round } = this;
    for (const card of [...this.cards.values()]) {
      if (round === this.round && !this.isLost && card.canEstimate) await card.estimate();
    }
  }

  /** Join the node's list with what the status says of all nodes. `loaded` has an entry for each loaded copy. */
  rows() {
    const { model: current, phase, serving, node: own, local_models: local, shared_models: shared } = this.status;
    const rows = new Map(this.listed.map((model) => [model.name, { kind: "generate", state: "downloaded", ...model }]));
    const unlisted = shared.filter(({ name }) => !this.listed.some((model) => model.shared_as === name));
    for (const { name, kind = "generate", size_bytes: bytes } of [...unlisted, ...local]) {
      const isHere = rows.has(name) && rows.get(name).state !== "missing";
      if (!isHere) rows.set(name, { ...rows.get(name), name, kind, state: "elsewhere", size_bytes: bytes });
    }
    const isListed = (name) => [...rows.values()].some((row) => row.name === name || row.short_name === name);
    for (const name of this.named) if (!isListed(name)) rows.set(name, { name, kind: "generate", state: "named" });
    return [...rows.values()].map((row) => {
      const copies = local.filter(({ name }) => name === row.name);
      const isCurrent = row.name === current?.name;
      return {
        ...row,
        isShared: isCurrent || shared.some(({ name }) => name === (row.shared_as || row.name)),
        isServed: !isCurrent || serving.ready,
        nodes: copies.map(({ node }) => (node === own ? "this machine" : node)),
        loaded: isCurrent && phase !== "asleep" ? [{}] : copies.filter(({ memory_bytes: bytes }) => bytes),
      };
    });
  }

  arrange() {
    if (this.mayChange === undefined) return;
    const { peers, serving } = this.status;
    const circumstances = [peers.map(({ node, state }) => [node, state]), serving.ready, serving.active > 0];
    const rows = this.rows();
    this.cards = new Map(rows.map(({ name }) => [name, this.cards.get(name) ?? new Card(this)]));
    for (const row of rows) this.cards.get(row.name).show(row, circumstances);
    for (const [kind, list] of Object.entries(this.lists)) {
      const items = rows.filter(({ state }) => kind === (state in this.lists ? state : "here")).map(({ name }) => this.cards.get(name).item);
      if (items.length !== list.children.length || items.some((item, i) => item !== list.children[i])) list.replaceChildren(...items);
    }
    this.none.hidden = this.lists.here.children.length > 0;
  }

  typedName() {
    return this.field.value.trim().replace(PASTED_COMMAND, "");
  }

  /** Download a model by any name. It has a card of its own, and the name stays in the field, until that has succeeded. */
  getNamed(name) {
    if (!name) return;
    for (const earlier of this.named) if (!this.cards.get(earlier)?.running) this.named.delete(earlier); // the user has corrected it
    this.named.add(name);
    this.arrange();
    const card = [...this.cards.values()].find(({ model }) => model.name === name || model.short_name === name);
    card.item.scrollIntoView({ block: "nearest" });
    if (!card.running) card.act(() => card.download().then(() => this.dropNamed(name)));
  }

  dropNamed(name) {
    this.named.delete(name);
    if (this.typedName() === name) this.form.reset();
  }

  /** Offer to share a model that the user has chosen in the chat, if only the whole mesh can hold it. */
  async offerSharing(name) {
    const found = await call("mesh/place", "POST", { model: name }).catch(() => null); // a message to the model reports any problem
    if (found?.place !== "mesh") return;
    await this.refresh();
    const card = this.cards.get(name);
    if (!this.mayChange || !card || card.running) return;
    location.hash = "#models";
    card.act(() => card.use());
  }
}
