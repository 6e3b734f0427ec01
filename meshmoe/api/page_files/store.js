// The conversations in the browser's IndexedDB, which all tabs of this address share.
//
// A chat has a summary {id, title, updated, revision} for the list, and a body {exchanges, settings}. Both are written in
// one transaction that touches no other chat, so a write that fails, as in a full store, leaves everything as it was.

const STORES = ["summaries", "bodies"];
const changes = new BroadcastChannel("meshmoe-chats");
const listeners = [];
let opening = null;

const result = (request) => new Promise((resolve, reject) => {
  request.onsuccess = () => resolve(request.result);
  request.onerror = () => reject(request.error);
});

async function database() {
  opening ??= (async () => {
    const request = indexedDB.open("meshmoe", 1);
    request.onupgradeneeded = () => STORES.forEach((name) => request.result.createObjectStore(name));
    const opened = await result(request);
    opened.onclose = () => { opening = null; }; // the user has cleared the site's data
    return opened;
  })();
  return opening;
}

/** Call `use` with both stores, and return its result once the transaction is complete. */
async function transaction(mode, use) {
  const running = (await database()).transaction(STORES, mode);
  const complete = new Promise((resolve, reject) => {
    running.oncomplete = resolve;
    running.onabort = () => reject(running.error ?? new Error("the browser has cancelled the write"));
  });
  const [value] = await Promise.all([use(...STORES.map((name) => running.objectStore(name))), complete]);
  return value;
}

/** Call `listener` with {id, isDeleted, isOwn} after each change. `isOwn` is false for those of other tabs. */
export function onChange(listener) {
  listeners.push(listener);
}

changes.onmessage = ({ data }) => listeners.forEach((listener) => listener({ ...data, isOwn: false }));

function announce(change) {
  changes.postMessage(change);
  listeners.forEach((listener) => listener({ ...change, isOwn: true }));
}

/** Return a new id. `crypto.randomUUID` is missing on a page that came over plain HTTP from another machine. */
export function newId() {
  return [...crypto.getRandomValues(new Uint32Array(2))].map((number) => number.toString(36)).join("");
}

/** Return the summaries, the latest first. */
export async function listChats() {
  const found = await transaction("readonly", (summaries) => result(summaries.getAll()));
  return found.sort((one, other) => other.updated - one.updated);
}

/** Return a chat's summary and body as one object, or null if there is no such chat. */
export function loadChat(id) {
  return transaction("readonly", async (summaries, bodies) => {
    const [summary, body] = await Promise.all([result(summaries.get(id)), result(bodies.get(id))]);
    return summary ? { ...summary, ...body } : null;
  });
}

/**
 * Write a chat, and return its new summary. If another tab has written it since `revision`, this version becomes a copy
 * with another id, so that neither is lost. `isQuiet` spares the other tabs an answer that is still growing.
 */
export async function saveChat({ id, title, revision, exchanges, settings }, isQuiet = false) {
  const summary = await transaction("readwrite", async (summaries, bodies) => {
    const stored = await result(summaries.get(id));
    const written = stored && stored.revision !== revision
      ? { id: newId(), title: `${stored.title} (copy)`, revision: 1, updated: Date.now() }
      : { id, title: stored?.title ?? title, revision: revision + 1, updated: Date.now() };
    bodies.put({ exchanges, settings }, written.id);
    summaries.put(written, written.id);
    return written;
  });
  if (summary.revision === 1) navigator.storage?.persist?.(); // a browser that is short of space may otherwise evict them all
  if (!isQuiet || summary.id !== id) announce({ id: summary.id });
  return summary;
}

export async function renameChat(id, title) {
  await transaction("readwrite", async (summaries) => {
    const stored = await result(summaries.get(id));
    if (stored) summaries.put({ ...stored, title }, id);
  });
  announce({ id });
}

export async function deleteChat(id) {
  await transaction("readwrite", (...stores) => stores.forEach((store) => store.delete(id)));
  announce({ id, isDeleted: true });
}
