// The page's entry point: shows the view that the address names, and passes the node's status to it.
//
// The addresses are #chat for a new conversation, #chat/ID, #models and #mesh.

import { redeemSecret, resumeAccess, signIn, signOut } from "./access.js";
import { Catalog, isSwitching } from "./catalog.js";
import { Chat } from "./chat/chat.js";
import { History } from "./chat/history.js";
import { follow, isUnreachable, reason } from "./feed.js";
import { quoted, sentence, setText } from "./format.js";
import { showMesh } from "./mesh/mesh.js";
import { Models } from "./models.js";

const VIEWS = ["chat", "models", "mesh"];
const DISCARD_MS_MAX = 5000; // a node that hangs must not keep anybody signed in

const find = (id) => document.getElementById(id);
const viewNow = () => VIEWS.find((name) => location.hash === `#${name}`) ?? "chat";

let latest = null; // the last status
let failure = null; // why there has been none since
let linkProblem = ""; // why a link from `meshmoe open` has not let this browser in
let routed = ""; // the address that is shown
let listed = ""; // what the list of chats has of the open one

const openLink = () => redeemSecret().catch((error) => { linkProblem = isUnreachable(error) ? "" : error.message; });

resumeAccess();
openLink();

const chats = new History(find("chats"), find("chats-problem"), find("sign-out"), find("import-offer"), {
  deleted: (id) => id === chat.open.id && chat.open.sync(),
  locked: (isLocked) => chat.setLocked(isLocked),
});
const chat = new Chat(document, showConversation);
const catalog = new Catalog((hasMeshChanged) => {
  models.arrange();
  if (viewNow() === "models") models.estimate(hasMeshChanged);
  if (viewNow() === "mesh") drawMesh();
});
const models = new Models(document, catalog, (name) => {
  chat.visit("");
  chat.choose(name);
  location.hash = "#chat";
});

/** Put the conversation that is shown into the address, so that a reload and the Back button find it. */
function showConversation({ id, head, isEmpty }) {
  const isShown = viewNow() === "chat";
  const isRouted = location.hash === routed; // otherwise the address has just been changed
  if (isShown && isRouted && !isEmpty && routed !== `#chat/${id}`) {
    routed = `#chat/${id}`;
    history.replaceState(null, "", routed);
  }
  chats.mark(isShown ? id : "");
  const entry = JSON.stringify([head.title, head.used_s]);
  if (entry !== listed) chats.refresh();
  listed = entry;
  showState();
}

/** Show what the address names. */
function route() {
  const view = viewNow();
  const id = location.hash.match(/^#chat\/(\w{1,64})$/)?.[1] ?? "";
  routed = location.hash;
  for (const name of VIEWS) find(`view-${name}`).hidden = name !== view;
  for (const link of document.querySelectorAll("[data-view]")) link.ariaCurrent = link.dataset.view === view ? "page" : null;
  find("menu").ariaExpanded = "false";
  if (view === "chat" || !chat.open) chat.visit(id);
  catalog.forget();
  models.setShown(view === "models");
  showView();
  showConversation(chat.open);
  if (view === "chat" && !id) find("prompt").focus();
}

function showStatus(status) {
  latest = status;
  failure = null;
  linkProblem = "";
  document.title = `${status.node}: meshmoe`;
  find("node-name").textContent = status.node;
  find("key-form").hidden = true;
  chat.showStatus(status);
  models.take(status);
  showView();
}

function showFailure(error) {
  failure = error;
  models.lose(error);
  find("key-form").hidden = error.status !== 401 || error.code === "owner_only";
  if (error.status === 401) chats.refresh();
  showState();
  showView();
}

function showView() {
  if (latest && !failure && viewNow() !== "chat") catalog.follow(latest);
  if (viewNow() === "mesh") drawMesh();
}

function drawMesh() {
  if (latest) showMesh(latest, catalog.rows ?? [], Boolean(failure) && isUnreachable(failure));
}

function showState() {
  if (!latest && !failure) return;
  const isLoading = chat.open.progress?.stage === "loading" && latest?.serving.ready;
  const problem = failure && ((failure.status === 401 && linkProblem) || reason(failure));
  const [text, kind] = problem ? [problem, "bad"] : isLoading ? ["loading the model", "warn"] : health(latest);
  setText(find("state-text"), quoted(text));
  find("state").className = `state ${kind}`;
}

/** Return the mesh's health as one line, and whether that is good, a warning or bad. */
function health(status) {
  if (isSwitching(status)) return [`switching to ${status.switch.model}`, "warn"];
  return [status.health.summary, { info: "good", warning: "warn", error: "bad" }[status.health.level]];
}

const askForStatus = follow({ status: showStatus, lost: showFailure, pauseMs: () => (viewNow() === "mesh" ? 1000 : 2000) });
addEventListener("hashchange", () => {
  openLink();
  route();
});
route();

find("model").addEventListener("change", ({ target }) => target.value && models.offerSharing(target.value));
find("menu").addEventListener("click", ({ currentTarget: menu }) => { menu.ariaExpanded = String(menu.ariaExpanded !== "true"); });
find("side").addEventListener("click", ({ target }) => target.hash === location.hash && route());
find("sign-out").addEventListener("click", async () => {
  await Promise.race([chat.discardDrafts(), new Promise((resolve) => { setTimeout(resolve, DISCARD_MS_MAX); })]);
  await signOut();
});
find("key-form").addEventListener("submit", async (event) => {
  event.preventDefault();
  try {
    await signIn(find("key").value.trim());
  } catch (error) {
    setText(find("key-problem"), error.status === 401 ? "That is not a valid key for this node." : sentence(reason(error)));
    find("key").select();
    return;
  }
  setText(find("key-problem"), "");
  find("key-form").reset();
  askForStatus();
  chats.refresh();
});
