// The page's entry point: shows the view that the address names, and passes the node's status to it.
//
// The addresses are #chat for a new conversation, #chat/ID, #models and #mesh.

import { Chat } from "./chat.js";
import { follow, reason, redeemSecret, setKey } from "./feed.js";
import { RESTING } from "./format.js";
import { History } from "./history.js";
import { showMesh } from "./mesh.js";
import { Models } from "./models.js";

const VIEWS = ["chat", "models", "mesh"];
const SWITCHING = ["checking", "preparing", "draining", "loading"];

const find = (id) => document.getElementById(id);
const viewNow = () => VIEWS.find((name) => location.hash === `#${name}`) ?? "chat";

let latest = null;
let served = null; // the digest of the model that the chat has adapted to
let isRouted = false; // false while the address names a conversation that is still being loaded

redeemSecret();

const chats = new History(find("chats"), () => [...chat.held]);
const chat = new Chat(document, showAddress);
const models = new Models(document, (name) => {
  chat.choose(name);
  if (name || viewNow() === "models") location.hash = "#chat";
});

/** Put the conversation that is shown into the address, so that a reload and the Back button find it. */
function showAddress({ id, exchanges }) {
  if (!isRouted) return;
  const isShown = viewNow() === "chat", address = exchanges.length ? `#chat/${id}` : "#chat";
  if (isShown && location.hash !== address) history.replaceState(null, "", address);
  chats.mark(isShown ? id : "");
}

/** Show what the address names. At first, an address without an id keeps the conversation that the chat has begun with. */
async function route(isFirst = false) {
  const view = viewNow(), id = location.hash.match(/^#chat\/(\w+)$/)?.[1] ?? "";
  for (const name of VIEWS) find(`view-${name}`).hidden = name !== view;
  for (const link of document.querySelectorAll("[data-view]")) link.ariaCurrent = link.dataset.view === view ? "page" : null;
  find("menu").ariaExpanded = "false";
  models.forget();
  if (latest) show(latest);
  const address = location.hash;
  isRouted = false;
  if (view === "chat" && (id || !isFirst)) await chat.visit(id);
  if (address !== location.hash) return; // another call has taken over
  isRouted = true;
  showAddress(chat.open);
  if (view === "chat" && !id) find("prompt").focus();
}

function show(status) {
  latest = status;
  document.title = `${status.node}: meshmoe`;
  find("node-name").textContent = status.node;
  setState(...health(status));
  chat.showModels(status);
  if (status.serving.ready && served !== status.model?.digest) {
    served = status.model?.digest;
    chat.suit();
  }
  if (viewNow() === "models") models.show(status);
  if (viewNow() === "mesh") showMesh(status);
}

/** Return the mesh's health as one line, and whether that is good, a warning or bad. */
function health({ peers, serving, slowdowns, coverage, phase, switch: change }) {
  const nodes = `${peers.filter((peer) => peer.state === "alive").length} of ${peers.length} ${peers.length > 1 ? "nodes" : "node"}`;
  const isComplete = coverage && coverage.covered === coverage.total; // then loading only adds copies
  const slowly = slowdowns.some(({ cause }) => cause === "paging") ? "from disk" : "slowly";
  if (SWITCHING.includes(change?.stage)) return [`switching to ${change.model}`, "warn"];
  if (!serving.ready) return [serving.reason || phase, "bad"];
  if (slowdowns.some(({ cause }) => cause !== "loading" || !isComplete)) return [`serving ${slowly}, ${nodes}`, "warn"];
  if (phase in RESTING) return [`ready, ${nodes}`, "good"];
  return [`serving, ${nodes}`, "good"];
}

function setState(text, kind) {
  const shown = find("state-text");
  if (shown.textContent !== text) shown.textContent = text; // screen readers announce every assignment
  find("state").className = `state ${kind}`;
}

follow({
  status: show,
  pauseMs: () => (viewNow() === "mesh" ? 1000 : 2000),
  lost: (error) => {
    latest = null;
    setState(reason(error), "bad");
    find("key-form").hidden = error.status !== 401 || error.code === "owner_only";
  },
});
addEventListener("hashchange", () => {
  redeemSecret();
  route();
});
route(true);

find("model").addEventListener("change", ({ target }) => target.value && models.offerSwitch(target.value));
find("menu").addEventListener("click", ({ currentTarget: menu }) => { menu.ariaExpanded = String(menu.ariaExpanded !== "true"); });
find("side").addEventListener("click", ({ target }) => target.hash === location.hash && route());
find("key-form").addEventListener("submit", (event) => {
  event.preventDefault();
  setKey(find("key").value);
  location.reload();
});
