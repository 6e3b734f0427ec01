// Requests to the node. Streams are read with fetch, because EventSource cannot send a key.

const STATUS_MS_MAX = 30_000;

// An API key is for one tab. The owner's key is for this browser, and outlasts restarts of the node.
const API_KEY = "meshmoe-key", OWNERS_KEY = "meshmoe-owner";

let redeeming = null;

export function setKey(value) {
  sessionStorage.setItem(API_KEY, value);
}

/** Exchange the secret of a link from `meshmoe open` for a key, and take it out of the address. Requests wait for that. */
export function redeemSecret() {
  const secret = location.hash.match(/^#secret=([\w-]+)$/)?.[1];
  if (!secret) return;
  history.replaceState(null, "", "#chat");
  redeeming = fetch("mesh/session", post({ secret })).then(async (response) => {
    if (!response.ok) return; // the next request says what to do, unless this browser has a key already
    localStorage.setItem(OWNERS_KEY, (await response.json()).key);
    sessionStorage.removeItem(API_KEY);
  }).catch(() => {});
}

/** Fetch a path from the node. On failure, throws an Error with the node's message. */
export async function ask(path, options = {}) {
  await redeeming;
  const key = sessionStorage.getItem(API_KEY) ?? localStorage.getItem(OWNERS_KEY);
  const headers = { ...options.headers, ...(key ? { authorization: `Bearer ${key}` } : {}) };
  const response = await fetch(path, { ...options, headers });
  if (!response.ok) {
    const body = await response.json().catch(() => null);
    const error = new Error(errorIn(body) ?? `the node answers with HTTP ${response.status}`);
    error.status = response.status;
    error.code = body?.error?.code;
    throw error;
  }
  return response;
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
  return error instanceof TypeError || error.name === "TimeoutError" ? "the node does not answer" : error.message;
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

/** Yield the data of a response's server-sent events, which the node writes on one line each. */
export async function* events(response) {
  for await (const line of lines(response)) {
    if (line.startsWith("data: ")) yield line.slice(6);
  }
}

/**
 * Ask for the node's status again and again while the tab is visible. A browser opens only six connections to an address,
 * for all of its tabs together, so the page must not keep one open for /mesh/events.
 * @param {{status: function(object), lost: function(Error), pauseMs: function(): number}} told
 */
export async function follow(told) {
  let wake = () => {};
  document.addEventListener("visibilitychange", () => wake());
  let retryMs = 500;
  while (true) {
    const asking = ask("mesh/status", { signal: AbortSignal.timeout(STATUS_MS_MAX) }).then((response) => response.json());
    const status = await asking.catch(told.lost);
    if (status) queueMicrotask(() => told.status(status)); // an error in a view must not end this loop
    retryMs = status ? 500 : Math.min(2 * retryMs, 15_000);
    await new Promise((resolve) => {
      wake = resolve;
      if (!document.hidden) setTimeout(resolve, status ? told.pauseMs() : retryMs);
    });
  }
}
