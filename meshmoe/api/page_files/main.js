// The page's entry point: follows the node's status feed and passes each status to all panels.

import { Charts } from "./charts.js";
import { Chat } from "./chat.js";
import { ask, follow, setKey } from "./feed.js";
import { duration, partWord, percent, three } from "./format.js";
import { Graph } from "./graph.js";
import { HeatMap } from "./heat.js";
import { showAgreement, showGroups, showIndispensable, showLocalModels, showMoves, showNodes } from "./tables.js";

const find = (id) => document.getElementById(id);
const graph = new Graph(find("graph"), pick);
const heat = new HeatMap(find("heat"), find("legend"), find("heat-reading"));
const charts = new Charts(find("charts"));
const chat = new Chat(document);

let picked = null;
let latest = null;
let served = null; // the digest of the model that the chat has adapted to

function pick(node) {
  picked = node;
  if (latest) show(latest);
}

function show(status) {
  latest = status;
  document.title = `${status.node}: meshmoe`;
  find("node-name").textContent = status.node;
  const model = status.model;
  find("model-line").textContent = model
    ? `${model.name}, ${model.experts} ${partWord(status)}s in ${model.moe_layers} layers, meshmoe ${status.software}`
    : `meshmoe ${status.software}`;
  for (const heading of document.querySelectorAll("[data-of]")) {
    const words = `${partWord(status)}s${heading.dataset.of}`;
    heading.textContent = heading.tagName === "H2" ? words[0].toUpperCase() + words.slice(1) : words;
  }
  chat.showModels(status);
  if (status.serving.ready && served !== (model?.digest ?? "")) {
    served = model?.digest ?? "";
    chat.suit().catch(() => {});
  }
  const alive = status.peers.filter((peer) => peer.state === "alive").length;
  const serving = status.serving;
  const slowdowns = status.slowdowns;
  find("slowdowns").hidden = !slowdowns.length;
  find("slowdowns").textContent = slowdowns.map(sentence).join(" ");
  const slowly = slowdowns.some(({ cause }) => cause === "paging") ? " from disk" : " slowly";
  const nodes = `${alive} of ${status.peers.length} nodes`;
  const isComplete = status.coverage && status.coverage.covered === status.coverage.total; // then loading only adds copies
  if (!serving.ready) setState(serving.reason || status.phase, "bad");
  else if (slowdowns.some(({ cause }) => cause !== "loading" || !isComplete)) setState(`serving${slowly}, ${nodes}`, "warn");
  else setState(`serving, ${nodes}`, "good");
  find("figure-speed").textContent = serving.decode_tokens_per_s ? serving.decode_tokens_per_s.toFixed(1) : "–";
  find("figure-total").textContent = serving.active > 1 ? `${three(serving.tokens_per_s_now)} in total now` : "recent average";
  find("figure-rounds").textContent = serving.rounds_per_token === null ? "–" : serving.rounds_per_token.toFixed(2);
  find("figure-pass").textContent = serving.tokens_per_pass === null ? "–" : serving.tokens_per_pass.toFixed(2);
  find("figure-drafts").textContent = serving.acceptance === null
    ? "no drafts"
    : `${percent(serving.acceptance)} of drafts accepted`;
  find("figure-hit").textContent = serving.hit_ratio === null ? "–" : percent(serving.hit_ratio);
  const p99 = serving.latency.token_ms_p99;
  find("figure-p99").textContent = p99 === null ? "–" : duration(p99 / 1000);
  graph.show(status, picked);
  showNodes(document.querySelector("#nodes tbody"), status, picked, pick);
  showIndispensable(find("indispensable"), status);
  showGroups(find("groups"), status);
  showLocalModels(find("local-models"), status.local_models);
  heat.show(status, picked);
  showAgreement(find("agreement"), status);
  showMoves(find("moving"), find("moved"), status);
  const own = status.peers.find((peer) => peer.is_self);
  const isReachable = own && !/^(127\.|\[::1\])/.test(own.address);
  find("join").textContent = isReachable ? "To add a machine, run “meshmoe token new” on this one." : "";
}

// The chat fills the window below the header, whose height depends on how its figures wrap.
new ResizeObserver(() => {
  const top = document.querySelector("main").getBoundingClientRect().top + scrollY;
  requestAnimationFrame(() => document.documentElement.style.setProperty("--main-top", `${Math.ceil(top)}px`));
}).observe(document.body);

/** Turn a slowdown's text into a sentence. A node's name at its beginning keeps its spelling. */
function sentence({ text, nodes }) {
  return nodes.some((node) => text.startsWith(node)) ? `${text}.` : `${text[0].toUpperCase()}${text.slice(1)}.`;
}

function setState(text, kind) {
  const shown = find("state-text");
  if (shown.textContent !== text) shown.textContent = text; // screen readers announce every assignment
  find("state").className = `state ${kind}`;
}

async function start() {
  charts.start(await (await ask("mesh/history")).json());
}

follow({
  status: show,
  sample: (sample) => charts.add(sample),
  lost: (error) => {
    setState(error.status ? error.message : "the node does not answer", "bad");
    find("key-form").hidden = error.status !== 401;
  },
});
start().catch(() => {});

find("key-form").addEventListener("submit", (event) => {
  event.preventDefault();
  setKey(find("key").value);
  location.reload();
});
