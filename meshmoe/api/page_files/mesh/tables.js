// The tables of nodes and models, and the lists of findings and of running expert transfers.

import { placeOf } from "../catalog.js";
import { GONE, duration, element, partWord, percent, quoted, rate, setText, size } from "../format.js";

const WORDS = { alive: "word-good", suspect: "word-warn", joining: "word-warn", leaving: "word-warn", dead: "word-bad", left: "" };

export function showNodes(body, status, picked, onPick) {
  const focused = document.activeElement?.dataset?.node;
  body.replaceChildren(...status.peers.map((peer, i) => nodeRow(status, peer, i, picked, onPick)));
  labelCells(body);
  if (focused) body.querySelector(`[data-node="${CSS.escape(focused)}"]`)?.focus();
}

/** Copy each column's heading to its cells, which show it where the table is too narrow for columns. */
function labelCells(body) {
  const headings = body.parentElement.tHead.rows[0].cells;
  for (const cell of body.querySelectorAll("td")) cell.dataset.label = headings[cell.cellIndex].textContent;
}

function nodeRow(status, peer, index, picked, onPick) {
  const pick = element("button", {
    text: peer.node, className: "pick",
    attributes: {
      type: "button", "data-node": peer.node, "aria-pressed": String(peer.node === picked),
      title: `Highlight this node's ${partWord(status)}s`,
    },
  });
  pick.addEventListener("click", () => onPick(peer.node === picked ? null : peer.node));
  const swatch = element("span", { className: "swatch", attributes: { style: `background: var(--node-${index % 8})` } });
  const used = peer.capacity_bytes ? peer.held_bytes / peer.capacity_bytes : 0;
  const figures = peer.capacity_bytes ? `${size(peer.held_bytes)} of ${size(peer.capacity_bytes)}` : "–";
  const cells = [
    element("td", { children: [swatch, pick, peer.is_self ? element("span", { text: " this node", className: "muted detail" }) : ""] }),
    element("td", { text: peer.state, className: WORDS[peer.state] ?? "" }),
    element("td", { text: held(status, peer, index) }),
    element("td", { children: [figures, bar(used, `${peer.node}: capacity used`)] }),
    element("td", { text: peer.rtt_ms === null || GONE.has(peer.state) ? "–" : duration(peer.rtt_ms / 1000), className: "number" }),
    element("td", { text: peer.rate_bytes_per_s === null ? "–" : rate(peer.rate_bytes_per_s), className: "number" }),
    element("td", { children: switchOff(peer) }),
  ];
  return element("tr", { className: GONE.has(peer.state) ? "gone" : "", children: cells });
}

const COSTS = {
  nothing: ["no effect", ""],
  speed: ["slower", "word-warn"],
  models: ["fewer models", "word-bad"],
  service: ["no service", "word-bad"],
};

/** Say what switching a node off would cost. The findings have the advice. */
function switchOff(peer) {
  const [text, className] = COSTS[peer.switch_off] ?? ["–", ""];
  return [element("span", { text, className, attributes: { title: peer.switch_off_note ?? "" } })];
}

const LEVELS = { info: "", warning: "word-warn", error: "word-bad" };

export function showHealth(line, { text, level }) {
  setText(line, `The mesh is ${quoted(text)}.`);
  line.className = `health settled ${LEVELS[level]}`;
}

/** List some findings. Only the first of a topic shows it. */
export function showFindings(list, findings) {
  list.replaceChildren(...findings.map(({ topic, text, level }, i) => element("li", { children: [
    element("b", { text: topic === findings[i - 1]?.topic ? "" : `${topic} ` }),
    element("span", { text: quoted(text), className: LEVELS[level] }),
  ] })));
}

const PURPOSES = { generate: "text", embed: "embeddings", rerank: "reranking" };

/** List the catalog's models that the mesh offers, or would with an absent node. The table is hidden while there are none. */
export function showModels(region, rows, ownNode) {
  const models = rows.filter(({ shared, copies, needs }) => shared || copies.length || needs.length);
  region.hidden = !models.length;
  region.querySelector("tbody").replaceChildren(...models.map((model) => element("tr", { children: [
    element("td", { text: model.name }),
    element("td", { text: PURPOSES[model.kind] ?? "–" }),
    element("td", { text: placeOf(model, ownNode) + partsOf(model), className: model.state === "unavailable" ? "place word-bad" : "place" }),
    element("td", { text: model.size_bytes ? size(model.size_bytes) : "–", className: "number" }),
  ] })));
  labelCells(region.querySelector("tbody"));
}

/** Say how much of a shared model that is not loaded each node has on its disk. */
function partsOf({ shared }) {
  const parts = Object.entries(shared?.stored_shares ?? {}).map(([node, share]) => `${percent(share)} on ${node}`);
  return parts.length ? ` · stored: ${parts.join(", ")}` : "";
}

/** Describe the experts that a node holds now, on its disk if the model sleeps. Those being loaded are among the transfers. */
function held(status, peer, index) {
  if (peer.experts_stored) return `${peer.experts_stored} on disk, in layers ${peer.stored_layers}`;
  const counts = (status.coverage?.holders_by_layer ?? []).map((layer) => layer.filter((holders) => holders.includes(index)).length);
  const runs = [];
  counts.forEach((count, layer) => {
    if (count && counts[layer - 1]) runs.at(-1)[1] = layer;
    else if (count) runs.push([layer]);
  });
  if (!runs.length) return peer.layers && peer.experts_held ? `${peer.experts_held} in layers ${peer.layers}` : String(peer.experts_held);
  const noun = counts.filter(Boolean).length > 1 ? "layers" : "layer";
  return `${counts.reduce((sum, count) => sum + count)} in ${noun} ${runs.map((run) => run.join("-")).join(", ")}`;
}

function bar(share, name) {
  const percentage = Math.min(100, Math.round(share * 100));
  return element("span", {
    className: "bar",
    attributes: {
      role: "progressbar", "aria-label": name, "aria-valuenow": String(percentage), "aria-valuemin": "0", "aria-valuemax": "100",
    },
    children: [element("span", { attributes: { style: `width: ${percentage}%` } })],
  });
}

export function showMoves(moving, status) {
  const part = partWord(status);
  const onTheWay = status.migrations.map((move) => {
    const words = `${part} ${move.expert} ${move.direction === "giving" ? "to" : "from"} ${move.peer}, ${move.state} `;
    const known = move.total_bytes > 0;
    return element("li", { children: known ? [words, bar(move.done_bytes / move.total_bytes, words), percent(move.done_bytes / move.total_bytes)] : [words] });
  });
  const named = new Set(status.migrations.map((move) => `expert ${move.expert}`));
  const comingIn = status.transfers.filter(({ what }) => !named.has(what)).map((transfer) => {
    const share = transfer.done_bytes / Math.max(1, transfer.total_bytes);
    const words = `${transfer.what.replace(/^expert/, part)} from ${transfer.source || "a peer"} `;
    return element("li", { children: [words, bar(share, words), percent(share)] });
  });
  // The other two lists have only the single experts that this node happens to exchange at this moment.
  const loading = status.peers.filter((peer) => peer.loading_bytes && !GONE.has(peer.state)).map((peer) => {
    const what = peer.state === "joining" ? "weights" : `${part}s${peer.layers && ` for layers ${peer.layers}`}`;
    const speed = peer.loading_bytes_per_s ? ` at ${size(peer.loading_bytes_per_s)}/s` : "";
    return element("li", { text: `${peer.node} is loading ${what}: ${size(peer.loading_bytes)} to go${speed}` });
  });
  moving.replaceChildren(...loading, ...onTheWay, ...comingIn);
  if (!moving.children.length) moving.append(element("li", { text: "No transfer is running.", className: "muted settled" }));
}
