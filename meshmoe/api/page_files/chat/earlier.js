// Moves the chats that earlier releases have kept in the browser to the node, and leaves nothing of them behind.

import { result } from "../access.js";
import { call } from "../feed.js";

const DATABASE = "meshmoe";
const STORES = ["summaries", "bodies"];
const SETTINGS = ["system", "temperature", "top_p", "top_k", "min_p", "seed", "reasoning", "max_tokens"];

/** Return a new id. `crypto.randomUUID` is missing on a page that came over plain HTTP from another machine. */
export function newId() {
  return [...crypto.getRandomValues(new Uint32Array(2))].map((number) => number.toString(36)).join("");
}

/**
 * Import all chats. Each is deleted here once the node has it, so this can be repeated after a failure. A chat that the
 * node refuses does not hold up the others: its error is thrown at the end.
 */
export function importEarlierChats() {
  const work = async () => {
    await importSettings();
    await importTab();
    await importDatabase();
  };
  return navigator.locks ? navigator.locks.request("meshmoe-import", work) : work();
}

/** Return whether this browser has anything to import. */
export async function hasEarlierChats() {
  if (parsed(localStorage.getItem("meshmoe-settings"))?.system || parsed(sessionStorage.getItem("meshmoe-chat"))?.length) return true;
  const database = await openDatabase();
  try {
    return Boolean(database && await result(database.transaction("summaries").objectStore("summaries").count()));
  } finally {
    database?.close();
  }
}

/** Resolve to null if there is none. */
function openDatabase() {
  const opening = indexedDB.open(DATABASE);
  opening.onupgradeneeded = () => opening.transaction.abort();
  return result(opening).catch(() => null);
}

function parsed(text) {
  try {
    return JSON.parse(text);
  } catch {
    return null;
  }
}

const knownSettings = (settings) => Object.fromEntries(SETTINGS.filter((name) => settings?.[name]).map((name) => [name, String(settings[name])]));

async function importSettings() {
  const settings = knownSettings(parsed(localStorage.getItem("meshmoe-settings")));
  if (Object.keys(settings).length) await call(`mesh/chats/${newId()}`, "PATCH", { settings });
  localStorage.removeItem("meshmoe-settings");
}

/** Before there was a list of chats, each tab had one. */
async function importTab() {
  const exchanges = parsed(sessionStorage.getItem("meshmoe-chat"));
  if (!exchanges?.length) return;
  const values = parsed(sessionStorage.getItem("meshmoe-chat-settings")) ?? [];
  const settings = Object.fromEntries(SETTINGS.map((name, i) => [name, values[i]]));
  await importChat({ id: newId(), title: exchanges[0].text.slice(0, 60), updated: Date.now(), exchanges, settings });
  sessionStorage.removeItem("meshmoe-chat");
  sessionStorage.removeItem("meshmoe-chat-settings");
}

/** The empty database stays, because a tab of the earlier release may still save a chat in it. */
async function importDatabase() {
  const database = await openDatabase();
  if (!database) return;
  const store = (name, mode) => database.transaction(name, mode).objectStore(name);
  try {
    let refusal = null;
    const summaries = await result(store("summaries").getAll());
    for (const summary of summaries.sort((one, other) => other.updated - one.updated)) {
      try {
        await importChat({ ...summary, ...await result(store("bodies").get(summary.id)) });
      } catch (error) {
        if (![400, 409, 413].includes(error.status)) throw error;
        refusal = error;
        continue;
      }
      await Promise.all(STORES.map((name) => result(store(name, "readwrite").delete(summary.id))));
    }
    if (refusal) throw refusal;
  } finally {
    database.close();
  }
}

/** The files go first, one by one, because all of them together may be too large for a request. */
async function importChat({ id, title, updated, exchanges = [], settings }) {
  const turns = [];
  try {
    for (const { model, mode, text, images = [], files = [], answer, reasoning, note, failed, cut } of exchanges) {
      turns.push({ model, mode, text, file_ids: [], answer, reasoning, note, is_failed: failed, is_cut: cut });
      for (const file of [...images.map((url) => ({ images: [url] })), ...files]) {
        turns.at(-1).file_ids.push((await call(`mesh/chats/${id}/files`, "POST", file)).id);
      }
    }
    await call(`mesh/chats/${id}`, "PUT", { title, used_s: updated / 1000, settings: knownSettings(settings), turns });
  } catch (error) {
    for (const fileId of turns.flatMap((turn) => turn.file_ids)) await call(`mesh/chats/${id}/files/${fileId}`, "DELETE");
    throw error;
  }
}
