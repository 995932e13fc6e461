// The HTTP client for the daemon: login, actions, uploads, and the stream of documents.
//
// Each tab keeps its own bearer token in session storage. See docs/design/daemon.md.

const TOKEN_KEY = "trimaran-token";
const SILENT_MS_MAX = 12_000; // The daemon sends a heartbeat every 5 seconds.
const RETRY_MS = 1_500;
// A browser opens at most six connections to the daemon. The event stream takes one, a preview may take
// another, and one must stay free for quick actions.
const SLOW_MAX = 3;
// These actions may have to wait for another member's device.
const SLOW_ACTIONS = new Set([
  "client.diff",
  "client.log",
  "files.stat",
  "sync.preview",
  "ui.browse",
  "ui.changes",
  "ui.preview",
  "ui.trash",
]);

/** An error from the daemon. `outcome` is "indefinite" if the action may have taken effect. */
export class ApiError extends Error {
  constructor({ message, hint = "", code = "", outcome = "definite", details = [] }) {
    super(message);
    Object.assign(this, { hint, code, outcome, details });
  }
}

/**
 * Return a `catch` handler that replaces an error's hint with `hints[error.code]` and rethrows the error.
 * The daemon's own hints are written for the command line.
 */
export const withHints = (hints) => (error) => {
  throw Object.assign(error, { hint: hints[error.code] ?? error.hint });
};

const unreachableError = () =>
  new ApiError({
    message: "Trimaran is not responding.",
    hint: "Open Trimaran from your applications menu, or run: trimaran ui",
    code: "peer-silent",
    outcome: "indefinite",
  });
const authorization = () => ({ Authorization: `Bearer ${sessionStorage.getItem(TOKEN_KEY) || ""}` });

async function postJson(path, body, signal) {
  let response;
  try {
    response = await fetch(path, {
      method: "POST",
      body: JSON.stringify(body),
      headers: authorization(),
      signal,
    });
  } catch {
    signal?.throwIfAborted();
    throw unreachableError();
  }
  const result = await response.json().catch(() => ({}));
  signal?.throwIfAborted();
  if (!response.ok) {
    throw new ApiError(result.error || { message: response.statusText });
  }
  return result;
}

/**
 * Exchange the login code in the URL fragment for a token, and remove the code from the URL. A route may
 * follow the code. Returns the error if the login failed and the tab has no token, and otherwise null.
 */
export async function logIn() {
  const code = location.hash.match(/^#([\w-]{20,})(\/.*)?$/);
  if (!code) {
    return null;
  }
  history.replaceState(null, "", location.pathname + (code[2] ? `#${code[2]}` : ""));
  try {
    sessionStorage.setItem(TOKEN_KEY, (await postJson("/api/enter", { code: code[1] })).token);
    return null;
  } catch (error) {
    return sessionStorage.getItem(TOKEN_KEY) ? null : error;
  }
}

/**
 * Return a semaphore function that runs at most `count` tasks at once. Waiting tasks start in LIFO order,
 * because the user is looking at the latest one. A task with `isRetry` goes behind all others.
 */
export function createLimiter(count) {
  const waiting = [];
  return async (work, isRetry) => {
    if (count > 0) {
      count -= 1;
    } else {
      await new Promise((resolve) => (isRetry ? waiting.unshift(resolve) : waiting.push(resolve)));
    }
    try {
      return await work();
    } finally {
      if (waiting.length) {
        waiting.pop()();
      } else {
        count += 1;
      }
    }
  };
}

/** Runs a request that may have to wait for another member's device. */
export const runSlowRequest = createLimiter(SLOW_MAX);

/**
 * Call an action of the daemon and return its result. Throws an `ApiError`.
 *
 * A slow action that fails with "still-fetching" is retried, with a call to `onFetching` each time, until
 * `signal` aborts it. There are no retries with `isOnce`, which is the default without a `signal`.
 */
export async function callAction(action, args, { signal, onFetching, isOnce = !signal } = {}) {
  const send = async () => (await postJson(`/api/do/${action}`, args, signal)).result;
  if (!SLOW_ACTIONS.has(action)) {
    return send();
  }
  for (let isRetry = false; ; isRetry = true) {
    try {
      return await runSlowRequest(send, isRetry);
    } catch (error) {
      if (error.code !== "still-fetching" || isOnce) {
        throw error;
      }
      onFetching?.();
      await new Promise((resolve) => setTimeout(resolve, RETRY_MS));
    }
  }
}

/**
 * Upload a file, and return its local path. It goes to the group's local folder or, if `folder` has the name of
 * a share and the folder names inside it, to that share's synced folder. This uses XMLHttpRequest, because
 * `fetch` does not report upload progress.
 */
export function uploadFile(group, folder, file, onProgress) {
  return new Promise((resolve, reject) => {
    const request = new XMLHttpRequest();
    const query = folder.length ? `?${new URLSearchParams({ folder: folder.join("/") })}` : "";
    request.open("PUT", `/api/files/${encodeURIComponent(group)}/${encodeURIComponent(file.name)}${query}`);
    request.setRequestHeader("Authorization", authorization().Authorization);
    request.responseType = "json";
    request.upload.onprogress = (event) => onProgress(event.loaded / (event.total || 1));
    request.onerror = () => reject(unreachableError());
    request.onload = () => {
      const body = request.response || {};
      if (request.status === 200) {
        resolve(body.result.path);
      } else {
        reject(new ApiError(body.error || { message: request.statusText }));
      }
    };
    request.send(file);
  });
}

let isQuitting = false;

/** Ask the daemon to exit. `subscribe` reports when it has done so. Throws an `ApiError`. */
export async function quit() {
  isQuitting = true;
  try {
    await callAction("ui.quit", {});
  } catch (error) {
    // The daemon may exit before it has responded.
    if (error.code !== "peer-silent") {
      isQuitting = false;
      throw error;
    }
  }
}

/**
 * Read the server-sent events, and reconnect after failures until the token is rejected. This uses `fetch`,
 * because EventSource cannot send an Authorization header.
 *
 * `onChanges({put, gone}, isFirst)` receives each message; the first of a connection has all documents.
 * `onState` receives "connected", "disconnected", "unauthorized" or "quit".
 */
export async function subscribe(onChanges, onState) {
  for (;;) {
    const controller = new AbortController();
    let watchdog = setTimeout(() => controller.abort(), SILENT_MS_MAX);
    try {
      const response = await fetch("/api/events", { headers: authorization(), signal: controller.signal });
      // A restarted daemon has a new host name, and responds to the old one with 421.
      if (response.status === 401 || response.status === 421) {
        return onState("unauthorized");
      }
      if (!response.ok) {
        throw new Error(response.statusText);
      }
      const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
      let rest = ""; // The incomplete event at the end of the last chunk.
      let isFirst = true;
      for (;;) {
        const { value, done } = await reader.read();
        if (done) {
          break;
        }
        clearTimeout(watchdog);
        watchdog = setTimeout(() => controller.abort(), SILENT_MS_MAX);
        const events = (rest + value).split("\n\n");
        rest = events.pop();
        for (const event of events) {
          if (!event.startsWith("data: ")) {
            continue;
          }
          onChanges(JSON.parse(event.slice(6)), isFirst);
          isFirst = false;
        }
        onState("connected");
      }
    } catch {
      // The daemon stopped or went silent. It may come back, so retry below.
    }
    clearTimeout(watchdog);
    if (isQuitting) {
      return onState("quit");
    }
    onState("disconnected");
    await new Promise((resolve) => setTimeout(resolve, RETRY_MS));
  }
}

/** Create the account from the welcome page and start the daemon. Returns the URL of the web UI. */
export async function createAccount(name, link, atLogin) {
  sessionStorage.setItem(TOKEN_KEY, location.hash.slice(1));
  return (await postJson("/api/begin", { name, link, at_login: atLogin })).address;
}
