// Generic UI components and hooks: icons, menus, dialogs, prompts, toasts and error notes.

import { html, render, useLayoutEffect, useRef, useState } from "/preact.js";

const SHEET = "M4 1.8h5l3.5 3.5v8.9H4z";
const ICON_PATHS = {
  file: `${SHEET}M9 1.8v3.5h3.5`,
  text: `${SHEET}M6.2 8h4M6.2 11h4`,
  folder: "M1.8 3.2h4.4l1.5 1.7h6.5v8H1.8z",
  picture: "M2 3h12v10H2zM2 11.5 6 8l3 2.7L11 9l3 2.5M10.7 6h.01",
  video: "M2 3h12v10H2zM6.7 6v4L10 8z",
  sound:
    "M6 12V3.8l7-1.5V10.5M6 12a1.7 1.7 0 1 1-3.4 0A1.7 1.7 0 0 1 6 12zM13 10.5a1.7 1.7 0 1 1-3.4 0 1.7 1.7 0 0 1 3.4 0z",
  table: "M2 3h12v10H2zM2 6.4h12M2 9.7h12M6.3 3v10",
  archive: "M2 3h12v3H2zM3 6v7h10V6M6.5 8.7h3",
  code: "M5.5 4.5 2 8l3.5 3.5M10.5 4.5 14 8l-3.5 3.5",
  dots: "M3 8h.01M8 8h.01M13 8h.01",
  close: "m4 4 8 8M12 4l-8 8",
  left: "m10 4-4 4 4 4",
  right: "m6 4 4 4-4 4",
  search: "M7 11.5a4.5 4.5 0 1 0 0-9 4.5 4.5 0 0 0 0 9zM10.5 10.5l3 3",
  warning: "M8 2.3 14.3 13.3H1.7zM8 6.5v3M8 11.4h.01",
  link: "M6.7 9.3l2.6-2.6M7.3 4.7l1-1a2.8 2.8 0 0 1 4 4l-1 1M8.7 11.3l-1 1a2.8 2.8 0 0 1-4-4l1-1",
  clock: "M8 14A6 6 0 1 0 8 2a6 6 0 0 0 0 12zM8 4.8V8l2.2 1.4",
  calendar: "M2.5 3.5h11v10h-11zM2.5 6.7h11M5.3 2v2.7M10.7 2v2.7",
  tag: "M2.5 2.5h5l6 6-5 5-6-6zM5.3 5.3h.01",
  down: "M8 3v9m0 0 4-4m-4 4L4 8",
  up: "M8 13V4m0 0 4 4M8 4 4 8",
  done: "m3.5 8.5 3 3 6-7",
  device: "M3.2 3.5h9.6v7H3.2zM1.5 12.8h13",
  pause: "M5.5 3.5v9M10.5 3.5v9",
  sync: "M2.7 7a5.4 5.4 0 0 1 10-1.7M13 2.3v3.2H9.8M13.3 9a5.4 5.4 0 0 1-10 1.7M3 13.7v-3.2h3.2",
  plus: "M8 3v10M3 8h10",
  people:
    "M6 7.5a2.2 2.2 0 1 0 0-4.4 2.2 2.2 0 0 0 0 4.4zM1.8 13c.3-2.3 2-3.6 4.2-3.6s3.9 1.3 4.2 3.6M10.5 7.3a2 2 0 1 0-.6-3.9M12 9.8c1.3.5 2 1.6 2.2 3.2",
  transfers: "M5 13V3m0 0L2.5 5.5M5 3l2.5 2.5M11 3v10m0 0 2.5-2.5M11 13l-2.5-2.5",
  trackers: "M3 3h10v4H3zM3 9h10v4H3zM5.5 5h.01M5.5 11h.01",
  settings:
    "M2.5 5h6m3 0h2M2.5 11h2m3 0h6M10 6.7a1.7 1.7 0 1 0 0-3.4 1.7 1.7 0 0 0 0 3.4zM6 12.7a1.7 1.7 0 1 0 0-3.4 1.7 1.7 0 0 0 0 3.4z",
};
export const Icon = ({ name }) => {
  return html`<svg class=${`icon icon-${name}`} viewBox="0 0 16 16" aria-hidden="true">
  <path d=${ICON_PATHS[name]}/></svg>`;
};

const EXTENSIONS = {
  picture: "jpg jpeg png gif webp avif heic svg tif tiff bmp psd dng raw cr2 nef",
  video: "mp4 mkv mov webm avi m4v mpg mxf",
  sound: "mp3 wav flac ogg opus m4a aac aiff",
  table: "csv tsv xls xlsx ods parquet",
  text: "txt md pdf doc docx odt rtf srt vtt log ppt pptx odp",
  archive: "zip tar gz tgz xz zst bz2 7z rar iso dmg",
  code: "py js ts json yaml yml toml html css xml sh c rs go ipynb gpx",
};
const ICON_BY_EXTENSION = new Map(
  Object.entries(EXTENSIONS).flatMap(([icon, extensions]) =>
    extensions.split(" ").map((extension) => [extension, icon]),
  ),
);

/** Return the icon name for an item: by extension for a file, and otherwise by its kind. */
export function iconOf({ name, kind }) {
  if (kind !== "file") {
    return kind;
  }
  const extension = name.toLowerCase().match(/\.(\w+)$/)?.[1];
  return ICON_BY_EXTENSION.get(extension) ?? "file";
}

/**
 * Displays an untrusted name. Bidirectional control characters are replaced, because they could make
 * "gpj.exe" look like an image.
 */
export const SafeName = ({ children }) =>
  html`<bdi>${children.replace(/[\u202a-\u202e\u2066-\u2069]/g, "\ufffd")}</bdi>`;

/** Wrap the commands in a message, such as "trimaran login USER", in <code> elements instead of backticks. */
export const highlightCommands = (text) =>
  text
    .split(/`?(trimaran(?: (?:[\p{L}\p{N}_@%+=:,/.$-]|'[^']*'|"[^"]*"|\\.)+)+)`?/u)
    .map((part, index) => (index % 2 ? html`<code>${part}</code>` : part));

/**
 * Cut a message before its first clause that suggests a command, as in "…; to download it: trimaran get …".
 * Use it where the web UI has a button instead, or has no room for a command.
 */
export const withoutCommands = (text) => text.replace(/(?:[.;] | \()[^.;(]*: `?trimaran .*/s, "");

/** Displays an error with its details and hint. Notices and confirmation prompts get a milder style. */
export function ErrorNote({ error, onClose, children }) {
  return html`<div class=${`note ${error.is_notice || error.consent ? "waiting" : "bad"}`} role="alert"><div class="grow">
    <strong>${highlightCommands(error.message)}</strong>
      ${error.outcome === "indefinite" && error.code !== "peer-silent" && " It may have taken effect."}
      ${(error.details || []).map((detail) => html`<div class="path">${detail}</div>`)}
      ${error.hint && html`<div>${highlightCommands(error.hint)}</div>`}</div>
    ${children}${onClose && html`<button onClick=${onClose}>OK</button>`}</div>`;
}

/**
 * Track an asynchronous action. Returns [busy, error, run, clearError].
 *
 * `run(work)` never rejects. It resolves to the result of `work` (true if that is null or undefined), or to
 * undefined if `work` failed.
 */
export function useAction() {
  const [state, setState] = useState({ busy: false, error: null });
  const run = async (work) => {
    setState({ busy: true, error: null });
    try {
      const result = await work();
      setState({ busy: false, error: null });
      return result ?? true;
    } catch (error) {
      setState({ busy: false, error });
      return undefined;
    }
  };
  return [state.busy, state.error, run, () => setState({ busy: false, error: null })];
}

/**
 * A button with a drop-down menu. `items` are {text, onClick, danger, disabled}, and falsy items are
 * skipped. The button shows its children, or else three dots.
 */
export function Menu({ label, items, children, main }) {
  const [isOpen, setOpen] = useState(false);
  const button = useRef();
  const shown = items.filter(Boolean);
  if (!shown.length) {
    return null;
  }
  const close = () => {
    setOpen(false);
    button.current.focus({ preventScroll: true });
  };
  let buttonClass = "plain";
  if (children) {
    buttonClass = main ? "main" : "";
  }
  return html`<span class="menu" onClick=${(event) => event.stopPropagation()}>
    <button type="button" ref=${button} class=${buttonClass} aria-label=${label} aria-haspopup="menu"
      aria-expanded=${isOpen} onClick=${() => setOpen(!isOpen)}>${children || html`<${Icon} name="dots"/>`}</button>
    ${isOpen && html`<${MenuItems} label=${label} items=${shown} button=${button.current} onClose=${close}/>`}</span>`;
}

function MenuItems({ label, items, button, onClose }) {
  const list = useRef();
  const enabled = () => [...list.current.querySelectorAll("button:enabled")];
  useLayoutEffect(() => {
    const menu = list.current;
    menu.showPopover(); // A popover is in the top layer, so no list or dialog clips it.
    const position = () => {
      const { top, bottom, right } = button.getBoundingClientRect();
      const { offsetWidth, offsetHeight } = menu;
      menu.style.left = `${Math.max(8, right - offsetWidth)}px`;
      menu.style.top = `${bottom + offsetHeight + 12 < innerHeight ? bottom + 4 : Math.max(8, top - offsetHeight - 4)}px`;
    };
    const closeIfOutside = (event) => button.parentNode.contains(event.target) || onClose();
    const listeners = new AbortController();
    const options = { capture: true, signal: listeners.signal };
    position();
    enabled()[0]?.focus({ preventScroll: true });
    addEventListener("pointerdown", closeIfOutside, options);
    addEventListener("scroll", position, options);
    addEventListener("resize", position, options);
    return () => listeners.abort();
  }, []);
  const handleKey = (event) => {
    const all = enabled();
    const current = all.indexOf(document.activeElement);
    const next = { ArrowDown: (current + 1) % all.length, ArrowUp: current - 1, Home: 0, End: -1 }[event.key];
    event.stopPropagation();
    if (next !== undefined) {
      all.at(next)?.focus();
    }
    if (event.key === "Escape" || event.key === "Tab") {
      onClose();
    }
    if (next !== undefined || event.key === "Escape") {
      event.preventDefault();
    }
  };
  return html`<div ref=${list} popover="manual" role="menu" aria-label=${label} onKeyDown=${handleKey}>${items.map(
    (item) => html`
    <button type="button" role="menuitem" key=${item.text} class=${item.danger ? "danger" : ""} disabled=${item.disabled}
      onClick=${() => {
        onClose();
        item.onClick();
      }}>${item.text}</button>`,
  )}</div>`;
}

/**
 * A section for those who run things, which may use the standard terms, such as replica and peer. It is closed at
 * first, and its children are rendered only while it is open.
 */
export function Advanced({ topic, children }) {
  const [isOpen, setOpen] = useState(false);
  return html`<details class="advanced" onToggle=${(event) => setOpen(event.target.open)}>
    <summary>Advanced: ${topic}</summary>${isOpen && html`<div>${children}</div>`}</details>`;
}

/** A modal dialog that is open while it is rendered. Put its buttons last, in `<div class="buttons">`. `tools` go in the title bar. */
export function Dialog({ title, onClose, wide, tools, children }) {
  const dialog = useRef();
  useLayoutEffect(() => {
    const element = dialog.current;
    element.showModal();
    return () => element.close(); // Closing restores the previous focus.
  }, []);
  // The browser fires "close" on Escape. Ignore the event that the cleanup above causes after unmounting.
  const handleClose = (event) => event.target.isConnected && onClose();
  return html`<dialog ref=${dialog} class=${wide ? "wide" : ""} aria-label=${title} onClose=${handleClose}>
    <div class="dialog-title"><h2><bdi>${title}</bdi></h2>${tools}
      <button type="button" class="plain" aria-label="Close" onClick=${() => onClose()}><${Icon} name="close"/></button></div>
    <div class="dialog-body">${children}</div></dialog>`;
}

/**
 * Show a dialog outside the component tree. `draw(close)` returns the dialog, and the promise resolves to
 * the argument of `close`.
 */
export function showDialog(draw) {
  const container = document.body.appendChild(document.createElement("div"));
  return new Promise((resolve) =>
    render(
      draw((value) => {
        render(null, container);
        container.remove();
        resolve(value);
      }),
      container,
    ),
  );
}

function Prompt({ title, text, note, yes = "OK", no = "Cancel", danger, field, other, work, answer }) {
  const [busy, error, run] = useAction();
  const input = useRef();
  useLayoutEffect(() => input.current?.select(), [error]);
  const submit = async (event) => {
    event.preventDefault();
    const value = field ? input.current.value.trim() : true;
    if (!work || (await run(() => work(value)))) {
      answer(value);
    }
  };
  return html`<${Dialog} title=${title} onClose=${() => answer(false)}><form onSubmit=${submit}>
    ${text && html`<p>${text}</p>`}${note}
    ${field && html`<label>${field.label}<input ref=${input} required autofocus autocomplete="off" type=${field.type} max=${field.max} defaultValue=${field.value}/></label>`}
    ${error && html`<${ErrorNote} error=${error}/>`}
    <div class="buttons"><button type="button" autofocus=${danger && !field} onClick=${() => answer(false)}>${no}</button>
      ${other && html`<button type="button" onClick=${() => answer("other")}>${other}</button>`}
      <button class=${danger ? "main danger" : "main"} autofocus=${!danger && !field} disabled=${busy}>${yes}</button></div></form><//>`;
}

/**
 * Show a confirmation dialog, and resolve to true or false.
 *
 * `title`, `text` and the element `note` describe the question, `yes` and `no` label the buttons, and `danger` marks a
 * destructive action. With `field` ({label, value, type, max}), the dialog asks for a text and resolves to that
 * text or false. `other` labels a third button, which resolves to "other". If `work(answer)` is given and fails, the
 * dialog stays open and shows the error.
 */
export const showPrompt = (question) =>
  showDialog((answer) => html`<${Prompt} ...${question} answer=${answer}/>`);

const TOAST_MS = 5_000;
const toast = document.body.appendChild(
  Object.assign(document.createElement("div"), { className: "toast", role: "status", popover: "manual" }),
);
let toastTimer;

/** Briefly show a success message. Errors belong in `ErrorNote`, which stays visible. */
export function showToast(text) {
  clearTimeout(toastTimer);
  toast.togglePopover(false); // Reopening raises the toast above any dialog that was opened since.
  toast.togglePopover(true);
  toast.textContent = text;
  toastTimer = setTimeout(() => toast.togglePopover(false), TOAST_MS);
}

/** A read-only text field with a copy button. `label` is its accessible name. */
export function CopyField({ text, label }) {
  const [copied, setCopied] = useState(null);
  const field = useRef();
  const copy = () =>
    navigator.clipboard.writeText(text).then(
      () => setCopied(text),
      () => field.current.select(),
    );
  return html`<div class="row copy"><input ref=${field} readonly value=${text} aria-label=${label}
    onFocus=${(event) => event.target.select()}/>
    <button type="button" class="main" onClick=${copy}>${copied === text ? "Copied" : "Copy"}</button></div>`;
}
