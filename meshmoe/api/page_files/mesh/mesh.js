// The mesh view: the picture of the nodes, the counters below it, the map of experts, the charts and the transfers.

import { isSwitching, setProgress } from "../catalog.js";
import { Charts } from "./charts.js";
import { ask } from "../feed.js";
import { duration, partWord, percent, setText, three } from "../format.js";
import { Graph } from "./graph.js";
import { HeatMap } from "./heat.js";
import { showFindings, showHealth, showModels, showMoves, showNodes } from "./tables.js";

const find = (id) => document.getElementById(id);
const graph = new Graph(find("graph"), pick);
const heat = new HeatMap(find("heat"), find("legend"), find("heat-reading"));
const charts = new Charts(find("charts"));

const PLACEMENT_TOPICS = new Set(["Placement", "Plan", "Last move", "History"]);
const SAMPLE_MS = 5000; // how often the node adds a sample to its history

let picked = null;
let latest = null;
let sampledMs = -Infinity;

function pick(node) {
  picked = node;
  if (latest) showMesh(...latest);
}

async function showHistory() {
  if (performance.now() - sampledMs < SAMPLE_MS) return;
  sampledMs = performance.now();
  charts.show(await (await ask("mesh/history")).json());
}

/**
 * Show a status, which `isLost` if its node has since gone, and the rows of the catalog. The view must be visible, because
 * the picture and the map take their sizes from it.
 */
export function showMesh(reported, rows, isLost) {
  latest = [reported, rows, isLost];
  const status = isLost ? withoutOwnNode(reported) : reported;
  find("lost").hidden = !isLost;
  setText(find("lost"), `${status.node} does not answer: run “meshmoe start” on its machine. The figures below are from before.`);
  showHistory().catch(() => {}); // the next status reports a node that is gone
  showSwitch(status, isLost);
  showHealth(find("health"), status.health);
  find("health").hidden = isLost;
  const details = status.findings.filter((finding) => finding.is_detail);
  showFindings(find("problems"), status.findings.filter((finding) => !finding.is_detail && finding.level !== "info"));
  const model = status.model;
  const about = model && `${model.name}, ${model.experts} ${partWord(status)}s in ${model.moe_layers} layers`;
  find("model-line").textContent = [status.phase === "idle" ? "no model is shared" : about, `meshmoe ${status.software}`].filter(Boolean).join(", ");
  for (const heading of document.querySelectorAll("[data-of]")) {
    const words = `${partWord(status)}s${heading.dataset.of}`;
    heading.textContent = heading.tagName === "H2" ? words[0].toUpperCase() + words.slice(1) : words;
  }
  const serving = status.serving;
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
  showFindings(find("machines"), isLost ? [] : details.filter(({ topic }) => !PLACEMENT_TOPICS.has(topic)));
  showModels(find("mesh-models"), rows, status.node);
  heat.show(status, picked);
  showMoves(find("moving"), status);
  showFindings(find("placement"), details.filter(({ topic }) => PLACEMENT_TOPICS.has(topic)));
  setText(find("join"), isLost ? "" : "To add a machine, run “meshmoe token new” on this one.");
}

/** Show the progress of a switch of models. While it lasts, mesh.css hides the lines that describe a settled mesh. */
function showSwitch(status, isLost) {
  const change = !isLost && isSwitching(status) && status.switch;
  find("view-mesh").classList.toggle("switching", Boolean(change));
  find("switch").hidden = !change;
  if (!change) return;
  setText(find("switch-step"), `Switching ${status.findings.find(({ topic }) => topic === "Switch").text}`);
  setProgress(find("switch-progress"), change.done_bytes, change.total_bytes);
}

/** Return a status in which the node that has reported it is dead. Nothing is known of the others then. */
function withoutOwnNode(status) {
  return { ...status, peers: status.peers.map((peer) => ({ ...peer, state: peer.is_self ? "dead" : "unknown", switch_off: "" })) };
}
