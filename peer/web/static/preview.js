// The preview of a shared file, streamed from the group without a download.
//
// The content is untrusted. It may reach the DOM only as the source of an <img>, <audio> or <video> element,
// or as a text node. A PDF is drawn in a sandboxed frame.

import { html, useEffect, useLayoutEffect, useMemo, useRef, useState } from "/preact.js";
import { ApiError, callAction, runSlowRequest } from "/api.js";
import { ErrorNote, Icon } from "/components.js";
import { formatSize } from "/format.js";

const TEXT_BYTES_MAX = 256 << 10;
export const PICTURE_BYTES_MAX = 20 << 20; // A larger image is loaded only on request.
const INTERRUPTED = { message: "The preview was interrupted.", hint: "Try again." };

const Placeholder = ({ children }) => html`<div class="sentence quiet" role="status">${children}</div>`;

const Waiting = () => html`<${Placeholder}><span class="late">Fetching the preview…</span><//>`;

/** Ask the daemon why a preview URL failed. Resolves to an error, or to null if it knows of none. */
const fetchProblem = (address) => callAction("ui.preview_problem", { address }).catch((error) => error);

/**
 * Requests a preview URL for `shared` (GROUP/NAME@VERSION[/PATH]), and shows the viewer for its media type.
 */
export function Preview({ shared, name }) {
  const [preview, setPreview] = useState(null);
  const [error, setError] = useState(null);
  const [attempt, setAttempt] = useState(0);
  const seconds = useRef(0); // The playback position.
  const shownKey = useRef(""); // The content hash and attempt that the current preview belongs to.
  useEffect(() => {
    const controller = new AbortController();
    const { signal } = controller;
    callAction("ui.preview", { shared }, { signal }).then(
      (result) => {
        const hash = result.entry.file_hash;
        const key = `${hash}/${attempt}`;
        setError(null);
        if (!shownKey.current.startsWith(hash)) {
          seconds.current = 0;
        }
        // A new version in which this file is unchanged must not interrupt playback.
        if (shownKey.current !== key || error) {
          setPreview(result);
        }
        shownKey.current = key;
      },
      (failure) => signal.aborted || setError(failure),
    );
    return () => controller.abort();
  }, [shared, attempt]);
  const retry = () => {
    setError(null);
    setPreview(null);
    setAttempt(attempt + 1);
  };
  const fail = (problem) => {
    // The URL expires during a long pause. Get a new one, and resume at the same position.
    if (problem.code === "preview-ended" && seconds.current > 0) {
      retry();
    } else {
      setError(problem);
    }
  };
  let content = html`<${Waiting}/>`;
  if (error) {
    content = html`<${ErrorNote} error=${error}><button onClick=${retry}>Try again</button><//>`;
  } else if (preview) {
    const Viewer =
      { image: Picture, audio: Player, video: Player }[preview.kind] || (/\.pdf$/i.test(name) ? Pdf : Text);
    content = html`<${Viewer} key=${preview.address} ...${preview} name=${name} seconds=${seconds} onProblem=${fail}/>`;
  }
  return html`<div class="preview">${content}</div>`;
}

function Picture({ address, entry, name, onProblem }) {
  const [state, setState] = useState(entry.size_bytes > PICTURE_BYTES_MAX ? "large" : "loading");
  const fail = async () => {
    const problem = await fetchProblem(address);
    if (problem) {
      onProblem(problem);
    } else {
      setState("unsupported");
    }
  };
  if (state === "unsupported") {
    return html`<${Placeholder}>This browser cannot display this image.<//>`;
  }
  if (state === "large") {
    return html`<${Placeholder}>This image is ${formatSize(entry.size_bytes)}.
      <button onClick=${() => setState("loading")}>Show it</button><//>`;
  }
  return html`${state === "loading" && html`<${Waiting}/>`}
    <img src=${address} alt=${`Preview of ${name}`} hidden=${state === "loading"} onLoad=${() => setState("loaded")} onError=${fail}/>`;
}

/** An audio or video player. `seconds` is a ref with the playback position, which survives a retry. */
function Player({ address, kind, name, seconds, onProblem }) {
  const player = useRef();
  const [isUnsupported, setUnsupported] = useState(false);
  // The cleanup must be immediate, or a removed player would save its position for the next version's.
  useLayoutEffect(() => {
    const element = player.current;
    // A browser retries for a long time before it reports an error, so ask the daemon while playback stalls.
    const timer = setInterval(async () => {
      const problem =
        element.readyState < element.HAVE_FUTURE_DATA && !element.error && (await fetchProblem(address));
      if (problem && element.isConnected) {
        onProblem(problem);
      }
    }, 2000);
    if (seconds.current) {
      element.currentTime = seconds.current;
    }
    return () => {
      clearInterval(timer);
      element.removeAttribute("src"); // Otherwise the browser keeps fetching.
      element.load();
    };
  }, []);
  const fail = async ({ target }) => {
    const isNetworkError = target.error?.code === MediaError.MEDIA_ERR_NETWORK;
    const problem = await fetchProblem(address);
    if (problem || isNetworkError) {
      onProblem(problem || INTERRUPTED);
    } else {
      setUnsupported(true);
    }
  };
  const savePosition = ({ target }) => {
    if (target.readyState) {
      seconds.current = target.currentTime;
    }
  };
  if (isUnsupported) {
    return html`<${Placeholder}>This browser cannot play this file. Download it to open it in another program.<//>`;
  }
  return html`<${kind} ref=${player} src=${address} controls preload="metadata" aria-label=${`Preview of ${name}`}
    onError=${fail} onTimeUpdate=${savePosition} onSeeking=${savePosition}/>`;
}

/**
 * Decode the start of a file as UTF-16 (with a byte order mark), UTF-8 or Windows-1252. Returns null for
 * binary data. The last character may be truncated.
 */
function decodeText(bytes) {
  const decode = (encoding) => new TextDecoder(encoding, { fatal: true }).decode(bytes, { stream: true });
  let text;
  try {
    text = decode({ "255,254": "utf-16le", "254,255": "utf-16be" }[bytes.slice(0, 2).join()] || "utf-8");
  } catch {
    text = decode("windows-1252");
  }
  // biome-ignore lint/suspicious/noControlCharactersInRegex: Control characters identify binary data.
  return /[\0-\x06\x0e-\x19]/.test(text) || text.startsWith("%PDF-") ? null : text;
}

/** Fetch the start of a file. Returns undefined until it has arrived, and while `count` is 0. */
function useFirstBytes(address, count, onProblem) {
  const [bytes, setBytes] = useState(undefined);
  useEffect(() => {
    const controller = new AbortController();
    const { signal } = controller;
    const read = async () => {
      const response = await fetch(address, { headers: { Range: `bytes=0-${count - 1}` }, signal });
      if (!response.ok) {
        throw new ApiError((await response.json()).error);
      }
      return new Uint8Array(await response.arrayBuffer());
    };
    if (count) {
      runSlowRequest(read).then(setBytes, async (error) => {
        if (!signal.aborted) {
          onProblem(error instanceof ApiError ? error : (await fetchProblem(address)) || INTERRUPTED);
        }
      });
    }
    return () => controller.abort();
  }, [count]);
  return bytes;
}

function Pdf({ address, entry, name, onProblem }) {
  const [isWanted, setWanted] = useState(entry.size_bytes <= PICTURE_BYTES_MAX);
  const bytes = useFirstBytes(address, isWanted ? Math.max(1, entry.size_bytes) : 0, onProblem);
  if (!isWanted) {
    return html`<${Placeholder}>This document is ${formatSize(entry.size_bytes)}.
      <button onClick=${() => setWanted(true)}>Show it</button><//>`;
  }
  return bytes ? html`<${PdfPages} bytes=${bytes} name=${name}/>` : html`<${Waiting}/>`;
}

/** The frame that draws a PDF, and the buttons that turn its pages. The frame's messages are untrusted. */
function PdfPages({ bytes, name }) {
  const frame = useRef();
  const [pages, setPages] = useState(0);
  const [page, setPage] = useState(1);
  const [hasFailed, setFailed] = useState(false);
  const send = (message) => frame.current?.contentWindow.postMessage(message, "*");
  useLayoutEffect(() => {
    const receive = ({ source, data }) => {
      if (source !== frame.current?.contentWindow) {
        return;
      }
      if (data.isReady) {
        send({ bytes });
      } else if (Number.isSafeInteger(data.pages)) {
        setPages(data.pages);
      } else if (data.hasFailed) {
        setFailed(true);
      }
    };
    addEventListener("message", receive);
    return () => removeEventListener("message", receive);
  }, []);
  useEffect(() => {
    if (pages) {
      send({ page });
    }
  }, [pages, page]);
  if (hasFailed) {
    return html`<${Placeholder}>This PDF is damaged, or needs a password.<//>`;
  }
  const turn = (
    label,
    icon,
    to,
  ) => html`<button class="plain" aria-label=${label} disabled=${to < 1 || to > pages}
    onClick=${() => setPage(to)}><${Icon} name=${icon}/></button>`;
  return html`<iframe ref=${frame} sandbox="allow-scripts" src="/pdf/pdf_frame.html" title=${`Preview of ${name}`}></iframe>
    <div class="row">${turn("Previous page", "left", page - 1)}
      <span class="quiet" role="status">${pages ? `Page ${page} of ${pages}` : "Opening…"}</span>
      ${turn("Next page", "right", page + 1)}</div>`;
}

function Text({ address, entry, name, onProblem }) {
  const bytes = useFirstBytes(address, TEXT_BYTES_MAX, onProblem);
  const text = useMemo(() => bytes && decodeText(bytes), [bytes]);
  if (text === undefined) {
    return html`<${Waiting}/>`;
  }
  if (!text) {
    return html`<${Placeholder}>${text === null ? "There is no preview for this kind of file." : "This file is empty."}<//>`;
  }
  return html`<pre tabindex="0" role="region" aria-label=${`Preview of ${name}`}>${text}</pre>
    ${
      entry.size_bytes > TEXT_BYTES_MAX &&
      html`<p class="cut quiet">
      Showing the first ${formatSize(TEXT_BYTES_MAX)} of ${formatSize(entry.size_bytes)}.</p>`
    }`;
}
