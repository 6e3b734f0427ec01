// What this browser shows the node to be let in. Nothing that a script can read here outlasts the node's process, because
// another user can serve a page at this address while the node is stopped. meshmoe/api/http/owner.py has the protocol.

const SESSION = "meshmoe-session";
const PLAIN_KEY = "meshmoe-guest"; // only where there is no Web Crypto, and so never on loopback
const EARLIER_OWNERS_KEY = "meshmoe-owner";
const EARLIER_API_KEY = "meshmoe-key";
const SHARING_QUESTION = "Bring this browser’s earlier chats along? Everybody who has this key will see them.";

const canSign = Boolean(crypto.subtle);
const signOuts = new BroadcastChannel("meshmoe-sign-out");
const refused = new Set();
let changing = Promise.resolve();

/** Return the result of a request to IndexedDB. */
export function result(request) {
  return new Promise((resolve, reject) => {
    request.onsuccess = () => resolve(request.result);
    request.onerror = () => reject(request.error);
  });
}

/** Run a change of the access after all earlier ones, also those of other tabs. Requests wait for it. */
function change(work) {
  const done = changing.then(() => (navigator.locks ? navigator.locks.request(SESSION, work) : work()));
  changing = done.catch(() => {});
  return done;
}

/** Return what to send as the bearer of a request, or null. */
export async function session() {
  await changing;
  return localStorage.getItem(SESSION);
}

/** Another tab's session can arrive after that tab has released the lock, so look for one after the last `await`. */
function setSession(value) {
  if (value) localStorage.setItem(SESSION, value);
  else localStorage.removeItem(SESSION);
}

async function withKeys(mode, use) {
  const opening = indexedDB.open("meshmoe-access", 1);
  opening.onupgradeneeded = () => opening.result.createObjectStore("keys");
  const database = await result(opening);
  try {
    return await result(use(database.transaction("keys", mode).objectStore("keys")));
  } finally {
    database.close();
  }
}

/** Keep a key so that scripts can sign with it, but not read it. */
async function keep(key) {
  const digest = await crypto.subtle.digest("SHA-256", new TextEncoder().encode(key));
  const kept = await crypto.subtle.importKey("raw", digest, { name: "HMAC", hash: "SHA-256" }, false, ["sign"]);
  await withKeys("readwrite", (keys) => keys.put(kept, "key"));
}

/** Return the proof for the node's present process that this browser has a key, or null if it has none. */
async function proof() {
  if (!canSign) return localStorage.getItem(PLAIN_KEY);
  const key = await withKeys("readonly", (keys) => keys.get("key"));
  if (!key) return null;
  const { challenge } = await (await fetch("mesh/session")).json();
  const signature = await crypto.subtle.sign("HMAC", key, new TextEncoder().encode(challenge));
  return [...new Uint8Array(signature)].map((byte) => byte.toString(16).padStart(2, "0")).join("");
}

async function exchange(path, body, bearer) {
  const headers = { "content-type": "application/json", ...(bearer ? { authorization: `Bearer ${bearer}` } : {}) };
  const response = await fetch(path, { method: "POST", headers, body: JSON.stringify({ ...body, can_sign: canSign }) });
  const answer = await response.json();
  if (!response.ok) throw Object.assign(new Error(answer.error.message), { status: response.status, code: answer.error.code });
  return answer;
}

/** Take over the keys that an earlier release has left readable, and prepare the first request. */
export function resumeAccess() {
  signOuts.addEventListener("message", startOver);
  change(async () => {
    const ownersKey = localStorage.getItem(EARLIER_OWNERS_KEY);
    if (ownersKey && canSign) await keep(ownersKey);
    localStorage.removeItem(EARLIER_OWNERS_KEY);
    const needsProof = () => ownersKey || !localStorage.getItem(SESSION);
    if (!needsProof()) return;
    const signed = await proof();
    if (needsProof()) setSession(signed);
  });
  const apiKey = sessionStorage.getItem(EARLIER_API_KEY);
  sessionStorage.removeItem(EARLIER_API_KEY);
  if (apiKey) signIn(apiKey).catch(() => {}); // the form asks again
}

/** Exchange the secret of a link from `meshmoe open` for a key, and take it out of the address. Throws if it is refused. */
export async function redeemSecret() {
  const secret = location.hash.match(/^#secret=([\w-]+)$/)?.[1];
  if (!secret) return;
  history.replaceState(null, "", "#chat");
  await change(async () => {
    const { key } = await exchange("mesh/session", { secret }, await proof()); // with that, a guest brings its chats
    if (canSign) await keep(key);
    setSession(canSign ? await proof() : key);
  });
}

/** Exchange an API key for a session, which all tabs share. Throws an Error with the status 401 for a wrong one. */
export function signIn(apiKey) {
  return change(async () => {
    if (!/^[ -~]+$/.test(apiKey)) throw Object.assign(new Error("a header cannot hold this key"), { status: 401 });
    const body = { proof: await proof() };
    let answer = await exchange("mesh/session/key", body, apiKey);
    if (answer.unshared_chats && confirm(SHARING_QUESTION)) answer = await exchange("mesh/session/key", { ...body, shares_chats: true }, apiKey);
    setSession(answer.session);
  });
}

/** End this browser's access, also if the node does not answer, and have all its tabs forget what they show. */
export async function signOut() {
  await change(async () => {
    const sessions = [localStorage.getItem(SESSION), await proof().catch(() => null)].filter(Boolean);
    setSession(null);
    if (canSign) await withKeys("readwrite", (keys) => keys.delete("key"));
    const request = { method: "DELETE", headers: { "content-type": "application/json" }, body: JSON.stringify({ sessions }) };
    await fetch("mesh/session", request).catch(() => {});
  });
  signOuts.postMessage(null); // oxlint-disable-line unicorn/require-post-message-target-origin -- a channel has no target
  startOver();
}

/** Whether this tab is being reloaded for another person, and so must neither save anything nor ask to stay. */
export let isStartingOver = false;

/** Forget the chats and drafts of the person who has used this tab. */
export function startOver() {
  isStartingOver = true;
  document.body.hidden = true;
  history.replaceState(null, "", "#chat");
  location.reload();
}

/**
 * Find something else to send after the node has refused `sent`, and return whether there is. With `needsOwnKey`, a
 * browser that has no valid key becomes a guest.
 */
export function renew(sent, needsOwnKey) {
  return change(async () => {
    refused.add(sent);
    const isUntried = (one) => one && !refused.has(one);
    const signed = await proof();
    if (isUntried(localStorage.getItem(SESSION))) return true; // another request has renewed it
    if (isUntried(signed) || !needsOwnKey) {
      setSession(isUntried(signed) ? signed : null);
      return localStorage.getItem(SESSION) !== sent;
    }
    const { key } = await exchange("mesh/session/key", {});
    if (canSign) await keep(key);
    else localStorage.setItem(PLAIN_KEY, key);
    setSession(await proof());
    return true;
  });
}
