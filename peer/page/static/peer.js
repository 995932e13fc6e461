// The connection to the peer: entering with a code, actions, files, and the live documents.
// Each tab has a token of its own in its session storage. There are no cookies; see access.py.

const TOKEN = "trimaran-token";
const SILENT_MS_MAX = 12_000; // the peer sends something every 5 seconds
const RETRY_MS = 1_500;
// A browser has six connections to the peer. One has the events, one may have a picture or a film, and one must stay free for acts.
const SLOW_MAX = 3;
const SLOW_ACTIONS = new Set(["client.diff", "files.stat", "page.browse", "page.preview"]); // they wait for another member's computer

export class PeerError extends Error {
  constructor({ message, hint = "", code = "", outcome = "definite", details = [] }) {
    super(message);
    Object.assign(this, { hint, code, outcome, details });
  }
}

/** For `catch`: gives an error the hint that `hints` has for its code. The peer's own hint may name a command. */
export const hinting = (hints) => (error) => { throw Object.assign(error, { hint: hints[error.code] ?? error.hint }); };

const silent = () => new PeerError({
  message: "The peer does not answer.", hint: "Start it again, in a terminal: trimaran ui",
  code: "peer-silent", outcome: "indefinite",
});
const authorization = () => ({ Authorization: `Bearer ${sessionStorage.getItem(TOKEN) || ""}` });

async function ask(path, body, signal) {
  let answer;
  try {
    answer = await fetch(path, { method: "POST", body: JSON.stringify(body), headers: authorization(), signal });
  } catch {
    signal?.throwIfAborted();
    throw silent();
  }
  const said = await answer.json().catch(() => ({}));
  signal?.throwIfAborted();
  if (!answer.ok) throw new PeerError(said.error || { message: answer.statusText });
  return said;
}

/** Exchange the code in the address for a token, once. A view may follow the code. Returns an error, or null. */
export async function enter() {
  const code = location.hash.match(/^#([\w-]{20,})(\/.*)?$/);
  if (!code) return null;
  history.replaceState(null, "", location.pathname + (code[2] ? `#${code[2]}` : ""));
  try {
    sessionStorage.setItem(TOKEN, (await ask("/api/enter", { code: code[1] })).token);
    return null;
  } catch (error) {
    return sessionStorage.getItem(TOKEN) ? null : error;
  }
}

/** Returns a function that runs work, at most `count` at once. The latest comes first, because the user looks at that.
 * Work that `isRepeated` comes last. */
export function limited(count) {
  const waiting = [];
  return async (work, isRepeated) => {
    if (count > 0) count -= 1;
    else await new Promise((resolve) => (isRepeated ? waiting.unshift(resolve) : waiting.push(resolve)));
    try {
      return await work();
    } finally {
      if (waiting.length) waiting.pop()();
      else count += 1;
    }
  };
}

/** Runs each request that a member's computer can hold up. */
export const slowly = limited(SLOW_MAX);

/** A slow action is asked again while the peer is still fetching, and calls `onFetching` then, unless it `isOnce`.
 * Its `signal` must end it when nobody wants the answer any more. */
export async function act(action, args, { signal, onFetching, isOnce = !signal } = {}) {
  const send = async () => (await ask(`/api/do/${action}`, args, signal)).result;
  if (!SLOW_ACTIONS.has(action)) return send();
  for (let isRepeated = false; ; isRepeated = true) {
    try {
      return await slowly(send, isRepeated);
    } catch (error) {
      if (error.code !== "still-fetching" || isOnce) throw error;
      onFetching?.();
      await new Promise((resolve) => setTimeout(resolve, RETRY_MS));
    }
  }
}

/** Save a copy of a file in the folder of a group. Returns its path. Only XMLHttpRequest tells how much was sent. */
export function copyFile(group, file, onProgress) {
  return new Promise((resolve, reject) => {
    const request = new XMLHttpRequest();
    request.open("PUT", `/api/files/${encodeURIComponent(group)}/${encodeURIComponent(file.name)}`);
    request.setRequestHeader("Authorization", authorization().Authorization);
    request.responseType = "json";
    request.upload.onprogress = (event) => onProgress(event.loaded / (event.total || 1));
    request.onerror = () => reject(silent());
    request.onload = () => {
      const said = request.response || {};
      if (request.status === 200) resolve(said.result.path);
      else reject(new PeerError(said.error || { message: request.statusText }));
    };
    request.send(file);
  });
}

/** Follow the documents until the browser is refused. `onLine` gets "live", "ended" or "out". */
export async function follow(onChanges, onLine) {
  for (;;) {
    const stop = new AbortController();
    let watchdog = setTimeout(() => stop.abort(), SILENT_MS_MAX);
    try {
      const answer = await fetch("/api/events", { headers: authorization(), signal: stop.signal });
      if (answer.status === 401) return onLine("out");
      if (!answer.ok) throw new Error(answer.statusText);
      const reader = answer.body.pipeThrough(new TextDecoderStream()).getReader();
      for (let rest = "", isFirst = true; ;) {
        const { value, done } = await reader.read();
        if (done) break;
        clearTimeout(watchdog);
        watchdog = setTimeout(() => stop.abort(), SILENT_MS_MAX);
        const events = (rest + value).split("\n\n");
        rest = events.pop();
        for (const event of events) {
          if (!event.startsWith("data: ")) continue;
          onChanges(JSON.parse(event.slice(6)), isFirst); // the first has all documents
          isFirst = false;
        }
        onLine("live");
      }
    } catch { /* the peer has ended; it may start again */ }
    clearTimeout(watchdog);
    onLine("ended");
    await new Promise((resolve) => setTimeout(resolve, RETRY_MS));
  }
}

/** On the welcome page: makes the account and starts the peer. Returns the address of the peer's page. */
export async function begin(name, link) {
  sessionStorage.setItem(TOKEN, location.hash.slice(1));
  return (await ask("/api/begin", { name, link })).address;
}
