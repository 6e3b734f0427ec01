// The node's list of models (meshmoe/api/admin/choices.py), and its states in words. The page adds and merges no rows.

import { call } from "./feed.js";
import { size } from "./format.js";

const STALE_MS = 10_000; // a terminal may start or interrupt a download, which the status does not show

/** The stages of a switch of models while it lasts. */
export const STAGES = { checking: "Checking the files", preparing: "Copying to the other nodes", draining: "Waiting for running requests", loading: "Loading" };

export const isSwitching = (status) => Object.hasOwn(STAGES, status.switch?.stage ?? "");

/** Name the stage of a switch, which begins with a download if no machine has the model. */
export function stageOf({ stage, is_download: isDownload, is_verifying: isVerifying }) {
  if (isVerifying) return "Verifying the download";
  return isDownload ? "Each machine downloads its part" : STAGES[stage];
}

export class Catalog {
  /** `onChange` is called after each fetch, with whether the mesh has changed since the last one. */
  constructor(onChange) {
    this.onChange = onChange;
    this.rows = null;
    this.mayChange = false;
    this.failure = null;
    this.asked = new Set(); // the names that the user wants to download, each of which the node assigns to a row
    this.fetching = Promise.resolve();
    this.forget();
  }

  /** Take a status, and fetch the list again if that shows a change. */
  follow(status) {
    const { model, shared_models: shared, local_models: local, serving, phase, peers } = status;
    const nodes = peers.map((peer) => [peer.node, peer.state, peer.read_bytes_per_s > 0, peer.needed_experts, peer.turn_needs]);
    const copies = local.map(({ name, node, memory_bytes: bytes }) => [name, node, bytes > 0]);
    const mesh = JSON.stringify([model?.digest, shared, serving.ready, phase, status.switch?.stage, nodes, copies]);
    const isDownloading = this.rows?.some(({ state }) => state === "downloading");
    if (mesh !== this.mesh || isDownloading || performance.now() > this.staleMs) this.refresh(mesh !== this.mesh);
    this.mesh = mesh;
  }

  /** Have the next status fetch the list. */
  forget() {
    this.mesh = "";
  }

  /** Fetch the list, after any earlier fetch, so that an older list never replaces a newer one. */
  refresh(hasMeshChanged = false) {
    this.staleMs = performance.now() + STALE_MS;
    this.fetching = this.fetching.then(async () => {
      const query = new URLSearchParams([...this.asked].map((name) => ["name", name]));
      try {
        ({ catalog: this.rows, may_change: this.mayChange } = await call(query.size ? `mesh/models?${query}` : "mesh/models"));
        this.failure = null;
      } catch (error) {
        this.failure = error;
        this.forget();
      }
      this.onChange(hasMeshChanged);
    }).catch(reportError);
    return this.fetching;
  }
}

const SHARED_STATES = {
  loading: "loading",
  loaded: "loaded",
  waiting: "waiting for its turn",
  asleep: "asleep until a request needs it",
};

/** Say where the model of a row is, and in which state. */
export function placeOf({ state, place, shared, nodes, needs, copies }, ownNode) {
  const unavailable = state === "unavailable" && (needs.length ? `unavailable without ${needs.join(", ")}` : "not serving now");
  const loaded = copies.filter(({ memory_bytes: bytes }) => bytes)
    .map(({ node, memory_bytes: bytes }) => `loaded on ${node}, with ${size(bytes)} of memory`);
  loaded.push(...copies.filter(({ memory_bytes: bytes, context_tokens: tokens }) => tokens && !bytes)
    .map(({ node }) => `its weights are loaded on ${node}, for another model that has the same`));
  const cause = [shared, ...copies].find((one) => one?.unloaded_because)?.unloaded_because;
  const unloaded = cause && !["loaded", "loading"].includes(state) && `unloaded because ${cause}`;
  if (shared) return ["Shared by the mesh", unavailable || (loaded.length ? "" : SHARED_STATES[state]), ...loaded, unloaded].filter(Boolean).join(" · ");
  const here = place === "peers"
    ? { downloading: "The mesh is downloading it", interrupted: "Partly downloaded by the mesh" }[state] ?? "Parts from when the mesh shared it"
    : { downloading: "Being downloaded", interrupted: "Partly downloaded" }[state];
  const holders = nodes.length && `On ${nodes.map((node) => (node === ownNode ? "this machine" : node)).join(", ")}`;
  const words = [here, holders, unavailable, ...loaded, unloaded].filter(Boolean).join(" · ");
  return words.charAt(0).toUpperCase() + words.slice(1);
}

/** Describe a stage of a switch or a download, with its bytes if it has any to go. */
export function stepOf(words, doneBytes = 0, totalBytes = 0) {
  return doneBytes < totalBytes ? `${words}: ${size(doneBytes)} of ${size(totalBytes)}` : `${words} …`;
}

/** Show a share of some bytes in a progress element, or only that something is going on. */
export function setProgress(progress, doneBytes = 0, totalBytes = 0) {
  if (doneBytes < totalBytes) progress.value = doneBytes / totalBytes;
  else progress.removeAttribute("value");
}
