// The preview of one file, before any download. previews.py says why a member's bytes cannot run here.
// They reach the page only as the source of <img>, <audio> or <video>, and as a text node.

import { html, useEffect, useRef, useState } from "/preact.js";
import { PeerError, act, slowly } from "/peer.js";
import { Trouble, sized } from "/parts.js";

const TEXT_BYTES_MAX = 256 << 10;
const PICTURE_BYTES_MAX = 20 << 20; // a larger one is fetched only on request
const CUT = { message: "The preview broke off.", hint: "Try again." };

const Sentence = ({ children }) => html`<div class="sentence quiet" role="status">${children}</div>`;
const Waiting = () => html`<${Sentence}><span class="late">Fetching the preview…</span><//>`;
const problemOf = (address) => act("page.preview_problem", { address }).catch((error) => error);

/** `shared` is GROUP/NAME@VERSION/PATH. `name` says in words what it is. */
export function Preview({ shared, name }) {
  const [made, setMade] = useState(null), [error, setError] = useState(null), [attempt, setAttempt] = useState(0);
  const seconds = useRef(0), shown = useRef(""); // how far it has played, and the content and attempt that `made` is of
  useEffect(() => {
    const stop = new AbortController(), { signal } = stop;
    act("page.preview", { shared }, { signal }).then((preview) => {
      const hash = preview.entry.file_hash, now = `${hash}/${attempt}`;
      setError(null);
      if (!shown.current.startsWith(hash)) seconds.current = 0;
      if (shown.current !== now || error) setMade(preview); // a new version of other files does not interrupt a film
      shown.current = now;
    }, (refusal) => signal.aborted || setError(refusal));
    return () => stop.abort();
  }, [shared, attempt]);
  const again = () => {
    setError(null);
    setMade(null);
    setAttempt(attempt + 1);
  };
  const fail = (problem) => (problem.code === "preview-ended" && seconds.current > 0 ? again() : setError(problem));
  const Kind = made && ({ image: Picture, audio: Player, video: Player }[made.kind] || Text);
  return html`<div class="preview">${error ? html`<${Trouble} error=${error}><button onClick=${again}>Try again</button><//>`
    : made ? html`<${Kind} key=${made.address} ...${made} name=${name} seconds=${seconds} onProblem=${fail}/>`
    : html`<${Waiting}/>`}</div>`;
}

function Picture({ address, entry, name, onProblem }) {
  const [state, setState] = useState(entry.size_bytes > PICTURE_BYTES_MAX ? "large" : "coming");
  const fail = async () => {
    const problem = await problemOf(address);
    problem ? onProblem(problem) : setState("unknown");
  };
  if (state === "unknown") return html`<${Sentence}>This browser cannot show this picture.<//>`;
  if (state === "large") {
    return html`<${Sentence}>This picture has ${sized(entry.size_bytes)}.
      <button onClick=${() => setState("coming")}>Show it</button><//>`;
  }
  return html`${state === "coming" && html`<${Waiting}/>`}
    <img src=${address} alt=${`Preview of ${name}`} hidden=${state === "coming"} onLoad=${() => setState("here")} onError=${fail}/>`;
}

function Player({ address, kind, name, seconds, onProblem }) {
  const player = useRef(), [isUnknown, setUnknown] = useState(false);
  useEffect(() => {
    const element = player.current;
    // A browser tries again for long before it reports an error. The peer knows the reason at once.
    const timer = setInterval(async () => {
      const problem = element.readyState < element.HAVE_FUTURE_DATA && !element.error && await problemOf(address);
      if (problem && element.isConnected) onProblem(problem);
    }, 2000);
    if (seconds.current) element.currentTime = seconds.current;
    return () => {
      clearInterval(timer);
      element.removeAttribute("src"); // or it would go on fetching
      element.load();
    };
  }, []);
  const fail = async ({ target }) => {
    const isCut = target.error?.code === MediaError.MEDIA_ERR_NETWORK, problem = await problemOf(address);
    problem || isCut ? onProblem(problem || CUT) : setUnknown(true);
  };
  const note = ({ target }) => { if (target.readyState) seconds.current = target.currentTime; };
  if (isUnknown) return html`<${Sentence}>This browser cannot play this file. Get it, and open it with another program.<//>`;
  return html`<${kind} ref=${player} src=${address} controls preload="metadata" aria-label=${`Preview of ${name}`}
    onError=${fail} onTimeUpdate=${note} onSeeking=${note}/>`;
}

/** Returns null if the bytes are no text. The last character may be cut in two. */
function textOf(bytes) {
  const decode = (encoding) => new TextDecoder(encoding, { fatal: true }).decode(bytes, { stream: true });
  let text;
  try {
    text = decode({ "255,254": "utf-16le", "254,255": "utf-16be" }[bytes.slice(0, 2).join()] || "utf-8");
  } catch {
    text = decode("windows-1252");
  }
  return /[\0-\x06\x0e-\x19]/.test(text) || text.startsWith("%PDF-") ? null : text;
}

async function firstBytes(address, signal) {
  const answer = await fetch(address, { headers: { Range: `bytes=0-${TEXT_BYTES_MAX - 1}` }, signal });
  if (!answer.ok) throw new PeerError((await answer.json()).error);
  return new Uint8Array(await answer.arrayBuffer());
}

function Text({ address, entry, name, onProblem }) {
  const [text, setText] = useState(undefined);
  useEffect(() => {
    const stop = new AbortController();
    slowly(() => firstBytes(address, stop.signal)).then((bytes) => setText(textOf(bytes)), async (error) => {
      if (!stop.signal.aborted) onProblem(error instanceof PeerError ? error : await problemOf(address) || CUT);
    });
    return () => stop.abort();
  }, []);
  if (text === undefined) return html`<${Waiting}/>`;
  if (!text) return html`<${Sentence}>${text === null ? "There is no preview for this kind of file." : "This file is empty."}<//>`;
  return html`<pre tabindex="0" role="region" aria-label=${`Preview of ${name}`}>${text}</pre>
    ${entry.size_bytes > TEXT_BYTES_MAX && html`<p class="cut quiet">
      These are the first ${sized(TEXT_BYTES_MAX)} of ${sized(entry.size_bytes)}.</p>`}`;
}
