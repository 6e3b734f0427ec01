// The tables of nodes and models, and the lists of groups and of running and recent expert transfers.

import { placeOf } from "../catalog.js";
import { GONE, ago, duration, element, partWord, percent, rate, setText, size } from "../format.js";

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
    element("td", { className: WORDS[peer.state] ?? "", children: [peer.state, ...absence(status, peer), ...connection(peer)] }),
    element("td", { children: [
      held(status, peer, index),
      element("span", { text: benefit(status, peer, index), className: "muted detail" }),
    ] }),
    element("td", { children: [figures, bar(used, `${peer.node}: capacity used`)] }),
    element("td", { text: peer.rtt_ms === null || GONE.has(peer.state) ? "–" : duration(peer.rtt_ms / 1000), className: "number" }),
    element("td", { text: peer.rate_bytes_per_s === null ? "–" : rate(peer.rate_bytes_per_s), className: "number" }),
    element("td", { children: switchOff(peer) }),
  ];
  return element("tr", { className: GONE.has(peer.state) ? "gone" : "", children: cells });
}

/** Say when an absent member was last seen, and how much of it the mesh needs. */
function absence(status, peer) {
  if (!peer.last_seen_s) return [];
  const needed = peer.needed_experts ? `, has ${peer.needed_experts} missing ${partWord(status)}s` : "";
  const models = peer.only_models?.length ? `, has the only copy of ${peer.only_models.join(", ")}` : "";
  const relays = peer.gateway_for?.length ? `, is the only way to ${peer.gateway_for.join(", ")}` : "";
  const seen = ago(Math.max(0, Date.now() / 1000 - peer.last_seen_s));
  return [element("span", { text: ` last seen ${seen}${needed}${models}${relays}`, className: "muted detail" })];
}

/** Say that a node cannot be dialed, and which members it needs to reach the others. */
function connection(peer) {
  const facts = [
    ...(peer.dials_out_only ? ["only dials out"] : []),
    ...(peer.depends_on?.length ? [`depends on ${peer.depends_on.join(", ")}`] : []),
  ];
  return facts.length ? [element("span", { text: ` ${facts.join(", and ")}`, className: "muted detail" })] : [];
}

const COSTS = {
  nothing: ["no effect", ""],
  speed: ["slower", "word-warn"],
  models: ["fewer models", "word-bad"],
  service: ["no service", "word-bad"],
};

/** Say what switching a node off would cost. `showIndispensable` has the advice. */
function switchOff(peer) {
  const [text, className] = COSTS[peer.switch_off] ?? ["–", ""];
  return [element("span", { text, className, attributes: { title: peer.switch_off_note ?? "" } })];
}

/** Say what to do about each absent node. */
export function showAbsent(list, status) {
  const lines = status.peers.filter(({ advice }) => advice).map(({ node, advice }) => `${node} is absent: ${advice}`);
  list.replaceChildren(...lines.map((text) => element("li", { text: text.replace(/`([^`]*)`/g, "“$1”"), className: "word-warn" })));
}

/** Say what each machine adds. */
export function showAdds(list, status) {
  list.replaceChildren(...status.peers.filter(({ adds }) => adds).map(({ node, adds }) => element("li", { text: `${node} ${adds}` })));
}

/** Say what the last move of weights has saved. */
export function showLastMove(line, status) {
  const move = status.placement?.last_move;
  setText(line, move ? `Last move, ${ago(Math.max(0, Date.now() / 1000 - move.at_s))}: ${move.text}` : "");
}

/** Say why some nodes cannot be switched off, and what would change that. For a single node, that is obvious. */
export function showIndispensable(list, status) {
  const running = status.peers.filter((peer) => peer.switch_off);
  const lines = running.length < 2 ? [] : running.flatMap((peer) => [
    ...(peer.switch_off === "service" ? [`Keep ${peer.node} on: ${peer.switch_off_note}`] : []),
    ...(peer.only_models?.length ? [`Only ${peer.node} has ${peer.only_models.join(", ")}`] : []),
    ...Object.keys(peer.turn_needs ?? {}).map((name) => `Keep ${peer.node} on for ${name}, which the mesh also shares`),
  ]);
  list.hidden = !lines.length;
  list.replaceChildren(...lines.map((text) => element("li", { text, className: "muted" })));
}

/** List the groups (tensor parallelism), this node's waits in them, and why it is in none with the other peers. */
export function showGroups(list, status) {
  const { groups = [], waited_s: waited, disabled, reasons = {}, blocked } = status.groups ?? {};
  const lines = groups.map(({ members, layers, shares, speedup }) => {
    const names = members.map((name, i) => (shares.length ? `${name} (${percent(shares[i])})` : name));
    const speed = speedup === null ? "" : `, ${speedup.toFixed(2)}× one node's speed`;
    return [`${names.join(", ")} compute layers ${layers} as a group${speed}`, ""];
  });
  if (waited) lines.push([`This node has spent ${duration(waited)} sending and waiting in exchanges`, "muted"]);
  if (disabled && status.peers.length > 1) lines.push([`No tensor parallelism, because ${disabled}`, "muted"]);
  const grouped = new Set(groups.flatMap(({ members }) => (members.includes(status.node) ? members : [])));
  const present = status.peers
    .filter(({ node, state }) => node in reasons && !GONE.has(state) && !grouped.has(node))
    .map(({ node }) => node);
  for (const reason of new Set(present.map((peer) => reasons[peer]))) {
    const peers = present.filter((peer) => reasons[peer] === reason);
    lines.push([`No tensor parallelism with ${peers.join(", ")}: ${reason}`, blocked.includes(peers[0]) ? "word-warn" : "muted"]);
  }
  list.replaceChildren(...lines.map(([text, className]) => element("li", { text, className })));
}

const PURPOSES = { generate: "text", embed: "embeddings", rerank: "reranking" };

/** List the catalog's models that the mesh offers, or would with an absent node. The table is hidden while there are none. */
export function showModels(region, rows, ownNode) {
  const models = rows.filter(({ shared, copies, needs }) => shared || copies.length || needs.length);
  region.hidden = !models.length;
  region.querySelector("tbody").replaceChildren(...models.map((model) => element("tr", { children: [
    element("td", { text: model.name }),
    element("td", { text: PURPOSES[model.kind] ?? "–" }),
    element("td", { text: placeOf(model, ownNode), className: model.state === "unavailable" ? "place word-bad" : "place" }),
    element("td", { text: model.size_bytes ? size(model.size_bytes) : "–", className: "number" }),
  ] })));
  labelCells(region.querySelector("tbody"));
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

/** Describe what the mesh gains from a node: experts that no other node holds, or else time. Empty if it is unknown. */
function benefit(status, peer, index) {
  const layers = status.coverage?.holders_by_layer ?? [];
  const alone = layers.flat().filter((holders) => holders.length === 1 && holders[0] === index).length;
  if (alone) return `only holder of ${alone}`;
  return peer.saves_ms > 0 && !GONE.has(peer.state) ? `saves ${duration(peer.saves_ms / 1000)}/token` : "";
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

export function showMoves(moving, moved, status) {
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
  const exchanges = (status.placement?.exchanges ?? []).slice(-6).reverse().map((exchange) => exchangeLine(exchange, part));
  const ended = status.migrations_ended.slice(0, 6).map((move) => element("li", {
    children: [
      element("time", { text: ago(move.ago_s) }),
      `${part} ${move.expert} ${move.outcome} ${move.outcome === "given" ? "to" : "from"} ${move.peer}`,
    ],
  }));
  if (!ended.length && !exchanges.length && !moving.children.length) ended.push(element("li", { text: "No transfer is running.", className: "muted settled" }));
  moved.replaceChildren(...exchanges, ...ended);
}

/** Describe a change of the plan: the time that it saves, and the transfers that it costs. */
function exchangeLine(exchange, part) {
  const partner = exchange.partner ? `with ${exchange.partner}` : "alone";
  const saves = exchange.gain_ms_per_token > 0 ? `, saves ${duration(exchange.gain_ms_per_token / 1000)}/token` : "";
  const takes = exchange.partner ? ` in ${duration(exchange.cost_s)}` : ""; // the estimate is for a link to the partner
  const costs = exchange.cost_bytes ? `, ${size(exchange.cost_bytes)} to load${takes}` : "";
  return element("li", { children: [
    element("time", { text: ago(Math.max(0, Date.now() / 1000 - exchange.at_s)) }),
    `plan ${exchange.plan_version} ${partner}: this node adds ${exchange.adds.length} ${part}s and drops ${exchange.drops.length}`,
    element("span", { text: saves + costs, className: "muted" }),
  ] });
}

/** Show which rule decides the placement, and whether all nodes agree on it. */
export function showAgreement(line, status) {
  const words = [];
  if (status.placement) {
    const { rule, plan_version: plan, quiet, expected_ms: takes } = status.placement;
    if (rule === "exchange") words.push(`placement follows plan ${plan}${quiet ? " (no better plan found)" : ""}`);
    else words.push("default placement until there is a plan");
    if (takes) words.push(`the planner estimates ${duration(takes / 1000)}/token without speculative decoding`);
  }
  if (status.agreement) {
    words.push(status.agreement.equal ? "all nodes agree on the placement" : `waiting for updates from ${status.agreement.differ.join(", ")}`);
  }
  if (!status.secured) words.push("connections are not encrypted (--insecure)");
  setText(line, words.join("; "));
}
