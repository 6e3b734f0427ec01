// Requests to the node.

import { isStartingOver, renew, session, startOver } from "./access.js";

const STATUS_MS_MAX = 30_000;

let person = ""; // whose chats this tab holds, as the node names them; empty for a guest

/** Refuse from now on to read or write the chats of anybody but this person. */
export function belongTo(named) {
  person = named;
}

/** Fetch a path from the node. On failure, throws an Error with the node's message, `status`, `code` and whole `body`. */
export async function ask(path, options = {}) {
  const storesChats = path.startsWith("mesh/chats") && Boolean(options.method);
  if (storesChats && !await session()) await renew(null, true);
  while (true) {
    const bearer = await session();
    if (isStartingOver) await new Promise(() => {}); // the page is about to go
    const headers = { ...options.headers, "meshmoe-person": person, ...(bearer ? { authorization: `Bearer ${bearer}` } : {}) };
    const response = await fetch(path, { ...options, headers });
    if (response.ok) return response;
    const body = await response.json().catch(() => null);
    const code = body?.error?.code;
    if (code === "person_changed") startOver();
    if (response.status === 401 && await renew(bearer, storesChats && code === "browser_key_needed")) continue;
    throw Object.assign(new Error(errorIn(body) ?? `the node answers with HTTP ${response.status}`), { status: response.status, code, body });
  }
}

/** Like `ask`, with a JSON body if one is given, and return the JSON of the response. */
export async function call(path, method = undefined, body = undefined, options = {}) {
  return (await ask(path, { ...(body ? post(body) : {}), method, ...options })).json();
}

/** Return the options with which `ask` posts a JSON body. */
export function post(body, signal) {
  return { method: "POST", headers: { "content-type": "application/json" }, body: JSON.stringify(body), signal };
}

/** Return the message of an error in OpenAI's format or in Ollama's, if the body is one. */
export function errorIn(body) {
  return body?.error?.message ?? body?.error;
}

/** Describe a failed request. Browsers have different words for a broken connection. */
export function reason(error) {
  if (error.status === 401 && error.code !== "owner_only") return "the node needs an API key";
  return isUnreachable(error) ? "the node does not answer: run “meshmoe start” on its machine" : error.message;
}

export function isUnreachable(error) {
  return error instanceof TypeError || error.name === "TimeoutError";
}

/** Yield the lines of a response as they arrive. */
export async function* lines(response) {
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let rest = "";
  try {
    while (true) {
      const { done, value } = await reader.read();
      if (done) return;
      const complete = (rest + value).split("\n");
      rest = complete.pop();
      yield* complete.filter(Boolean);
    }
  } finally {
    reader.cancel().catch(() => {});
  }
}

/**
 * Call `step` again and again while the tab is visible, with the pause in milliseconds that it returns. Returns a function
 * that ends the pause. A browser opens only six connections to an address, for all of its tabs together, so the page
 * asks repeatedly instead of keeping one open for events.
 */
export function repeat(step) {
  let wake = () => {};
  document.addEventListener("visibilitychange", () => wake());
  queueMicrotask(async () => {
    while (true) {
      const woken = new Promise((resolve) => { wake = resolve; });
      const pauseMs = await step().catch((error) => {
        reportError(error);
        return 1000;
      });
      const timer = document.hidden ? undefined : setTimeout(wake, pauseMs);
      await woken;
      clearTimeout(timer);
    }
  });
  return () => wake();
}

/**
 * Follow the node's status, and return a function that asks for it at once.
 * @param {{status: function(object), lost: function(Error), pauseMs: function(): number}} told
 */
export function follow(told) {
  let retryMs = 500;
  return repeat(async () => {
    const status = await call("mesh/status", undefined, undefined, { signal: AbortSignal.timeout(STATUS_MS_MAX) }).catch(told.lost);
    if (status) told.status(status);
    retryMs = status ? 500 : Math.min(2 * retryMs, 5000);
    return status ? told.pauseMs() : retryMs;
  });
}
