// The menu of models, and what the chosen one can do.

import { call } from "../feed.js";

const ABILITIES_MS_MAX = 3000; // a node that is loading a model may not describe it yet
const narrow = matchMedia("(max-width: 480px)");

export class ModelPicker {
  /** `onChange` is called when something has been learned about the models. */
  constructor(select, onChange) {
    this.select = select;
    this.onChange = onChange;
    this.meshModel = "";
    this.names = []; // of the other models that generate text
    this.aliases = new Map(); // the names of the shared models, by the names under which they were downloaded
    this.sharesNone = false;
    this.isComplete = false; // whether all nodes have listed their models
    this.lastRun = "";
    this.unlisted = ""; // a model that the user has chosen, and that no status has listed yet
    this.described = new Map();
    narrow.addEventListener("change", onChange);
  }

  get hasNoModel() {
    return this.sharesNone && !this.names.length;
  }

  take(status) {
    const local = status.local_models.filter(({ kind }) => kind === "generate");
    const { shared_models: shared } = status;
    this.aliases = new Map(shared.flatMap(({ name, aliases }) => aliases.map((alias) => [alias, name])));
    this.meshModel = status.shared_models.find((one) => one.is_default)?.name ?? status.model?.name ?? "";
    this.names = [...new Set([...shared, ...local].map(({ name }) => this.aliases.get(name) ?? name))].filter((name) => name !== this.meshModel);
    this.sharesNone = status.phase === "idle";
    this.isComplete = status.serving.ready && status.peers.every(({ state }) => state === "alive");
    if (this.names.includes(this.unlisted)) this.unlisted = "";
    const versions = JSON.stringify([this.meshModel, status.serving.ready, local.map(({ stamp }) => stamp)]);
    if (versions !== this.versions) this.described.clear();
    this.versions = versions;
    if (this.sharesNone && this.names.length && !this.names.includes(this.lastRun)) this.findLastRun();
  }

  /** The node lists first the model that was run last. */
  async findLastRun() {
    const { data } = await call("v1/models").catch(() => ({ data: [] })); // the next status tries again
    this.lastRun = data.map(({ id, meshmoe }) => meshmoe?.full_name ?? id).find((name) => this.names.includes(name)) ?? "";
    this.onChange();
  }

  /** Return the model that answers in place of a chat's own: empty for the mesh's. One on a node that is down stays. */
  resolve(chosen) {
    const name = this.aliases.get(chosen) ?? chosen;
    const isGone = this.isComplete && !this.names.includes(name) && name !== this.unlisted;
    if (name && name !== this.meshModel && !isGone) return name;
    return this.sharesNone && this.names.includes(this.lastRun) ? this.lastRun : "";
  }

  show(chosen) {
    const others = [...new Set([...this.names, chosen])].filter(Boolean).sort();
    const names = [this.meshModel || (this.sharesNone ? "no model" : "the mesh's model"), ...others];
    // A phone has no room for the owner's name, which many models have in common.
    const short = names.map((name) => name.split("/").at(-1));
    const labels = narrow.matches && new Set(short).size === names.length ? short : names;
    const offered = JSON.stringify([names, labels]);
    if (offered !== this.offered) this.select.replaceChildren(...names.map((name, i) => new Option(labels[i], i ? name : "")));
    this.offered = offered;
    this.select.options[0].hidden = Boolean(this.sharesNone && chosen);
    if (this.select.value !== chosen) this.select.value = chosen;
  }

  /** Return a model's {chats, takesImages, isGreedy} if they are known. Otherwise ask for them, and return null. */
  abilities(name) {
    if (!this.versions || (!name && !this.meshModel)) return null;
    if (!this.described.has(name)) {
      const entry = { known: null };
      entry.asking = call("api/show", "POST", { model: name || "default" }).then(({ template, capabilities, parameters }) => {
        const chats = template !== "{{ .Prompt }}";
        // Greedy decoding suits a base model without recommended sampling settings.
        entry.known = { chats, takesImages: capabilities.includes("vision"), isGreedy: !chats && !parameters };
        this.onChange();
      }, () => {}); // a message to the model reports the problem
      this.described.set(name, entry);
    }
    return this.described.get(name).known;
  }

  /** Like `abilities`, but wait a moment for them. */
  async awaitAbilities(name) {
    const waited = new Promise((resolve) => { setTimeout(resolve, ABILITIES_MS_MAX); });
    if (!this.abilities(name)) await Promise.race([this.described.get(name)?.asking, waited]);
    return this.abilities(name);
  }
}
