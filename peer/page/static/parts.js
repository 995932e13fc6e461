// Small parts that several views use: texts of sizes and times, icons, menus, dialogs, errors.

import { html, render, useLayoutEffect, useRef, useState } from "/preact.js";

// Sizes and times look as they do in the terminal (trimaran/formatting.py).
export function sized(bytes) {
  const units = ["B", "KiB", "MiB", "GiB", "TiB"];
  let unit = 0;
  for (; bytes >= 1024 && unit < units.length - 1; unit += 1) bytes /= 1024;
  return `${bytes.toFixed(unit === 0 ? 0 : 1)} ${units[unit]}`;
}
export const speed = (bytes) => `${sized(bytes)}/s`;
export const counted = (count, one, many = `${one}s`) => `${count.toLocaleString("en")} ${count === 1 ? one : many}`;
export function timeLeft(seconds) {
  if (!Number.isFinite(seconds)) return "";
  if (seconds < 60) return "less than a minute left";
  const minutes = Math.round(seconds / 60);
  return minutes < 90 ? `${counted(minutes, "minute")} left` : `${counted(Math.round(minutes / 60), "hour")} left`;
}
const MONTHS = "Jan Feb Mar Apr May Jun Jul Aug Sep Oct Nov Dec".split(" ");
/** Both take RFC 3339, or milliseconds since the Unix epoch. */
export function day(when) {
  const date = new Date(when);
  return `${date.getDate()} ${MONTHS[date.getMonth()]} ${date.getFullYear()}`;
}
export const time = (when) => `${day(when)}, ${new Date(when).toTimeString().slice(0, 5)}`;

export const NAMES_SHOWN = 5;
export function named(names, word = "and") {
  const all = names.length > NAMES_SHOWN ? [...names.slice(0, NAMES_SHOWN), `${names.length - NAMES_SHOWN} more`] : names;
  return all.length > 1 ? `${all.slice(0, -1).join(", ")} ${word} ${all.at(-1)}` : all.join("");
}

export const isKey = (user) => /^key:.+:[0-9]+$/.test(user);
export const isAdmin = (group) => group.role === "owner" || group.role === "admin";
export const canWrite = (group) => Boolean(group.role) && group.role !== "reader" && !group.is_key;

const SHEET = "M4 1.8h5l3.5 3.5v8.9H4z";
const PATHS = {
  file: `${SHEET}M9 1.8v3.5h3.5`,
  text: `${SHEET}M6.2 8h4M6.2 11h4`,
  folder: "M1.8 3.2h4.4l1.5 1.7h6.5v8H1.8z",
  picture: "M2 3h12v10H2zM2 11.5 6 8l3 2.7L11 9l3 2.5M10.7 6h.01",
  video: "M2 3h12v10H2zM6.7 6v4L10 8z",
  sound: "M6 12V3.8l7-1.5V10.5M6 12a1.7 1.7 0 1 1-3.4 0A1.7 1.7 0 0 1 6 12zM13 10.5a1.7 1.7 0 1 1-3.4 0 1.7 1.7 0 0 1 3.4 0z",
  table: "M2 3h12v10H2zM2 6.4h12M2 9.7h12M6.3 3v10",
  archive: "M2 3h12v3H2zM3 6v7h10V6M6.5 8.7h3",
  code: "M5.5 4.5 2 8l3.5 3.5M10.5 4.5 14 8l-3.5 3.5",
  dots: "M3 8h.01M8 8h.01M13 8h.01",
  close: "m4 4 8 8M12 4l-8 8",
  right: "m6 4 4 4-4 4",
  search: "M7 11.5a4.5 4.5 0 1 0 0-9 4.5 4.5 0 0 0 0 9zM10.5 10.5l3 3",
  warning: "M8 2.3 14.3 13.3H1.7zM8 6.5v3M8 11.4h.01",
  link: "M6.7 9.3l2.6-2.6M7.3 4.7l1-1a2.8 2.8 0 0 1 4 4l-1 1M8.7 11.3l-1 1a2.8 2.8 0 0 1-4-4l1-1",
  clock: "M8 14A6 6 0 1 0 8 2a6 6 0 0 0 0 12zM8 4.8V8l2.2 1.4",
  down: "M8 3v9m0 0 4-4m-4 4L4 8",
  up: "M8 13V4m0 0 4 4M8 4 4 8",
  done: "m3.5 8.5 3 3 6-7",
  plus: "M8 3v10M3 8h10",
  people: "M6 7.5a2.2 2.2 0 1 0 0-4.4 2.2 2.2 0 0 0 0 4.4zM1.8 13c.3-2.3 2-3.6 4.2-3.6s3.9 1.3 4.2 3.6M10.5 7.3a2 2 0 1 0-.6-3.9M12 9.8c1.3.5 2 1.6 2.2 3.2",
  transfers: "M5 13V3m0 0L2.5 5.5M5 3l2.5 2.5M11 3v10m0 0 2.5-2.5M11 13l-2.5-2.5",
  trackers: "M3 3h10v4H3zM3 9h10v4H3zM5.5 5h.01M5.5 11h.01",
  settings: "M2.5 5h6m3 0h2M2.5 11h2m3 0h6M10 6.7a1.7 1.7 0 1 0 0-3.4 1.7 1.7 0 0 0 0 3.4zM6 12.7a1.7 1.7 0 1 0 0-3.4 1.7 1.7 0 0 0 0 3.4z",
};
export const Icon = ({ name }) => html`<svg class=${`icon icon-${name}`} viewBox="0 0 16 16" aria-hidden="true">
  <path d=${PATHS[name]}/></svg>`;

const ENDINGS = {
  picture: "jpg jpeg png gif webp avif heic svg tif tiff bmp psd dng raw cr2 nef",
  video: "mp4 mkv mov webm avi m4v mpg mxf",
  sound: "mp3 wav flac ogg opus m4a aac aiff",
  table: "csv tsv xls xlsx ods parquet",
  text: "txt md pdf doc docx odt rtf srt vtt log ppt pptx odp",
  archive: "zip tar gz tgz xz zst bz2 7z rar iso dmg",
  code: "py js ts json yaml yml toml html css xml sh c rs go ipynb gpx",
};
const ICONS = new Map(Object.entries(ENDINGS).flatMap(([icon, endings]) => endings.split(" ").map((ending) => [ending, icon])));
export const iconOf = ({ name, kind }) => (kind === "file" ? ICONS.get(name.toLowerCase().match(/\.(\w+)$/)?.[1]) ?? "file" : kind);

/** Characters that turn text around could make "gpj.exe" look like a picture. */
export const Name = ({ children }) => html`<bdi>${children.replace(/[\u202a-\u202e\u2066-\u2069]/g, "\ufffd")}</bdi>`;

/** A word of a command, as a shell needs it. */
export const quoted = (word) => (/^[\p{L}\p{N}_@%+=:,/.-]+$/u.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`);

/** Commands in a text, such as "Sign in: trimaran login USER", are set in another type. */
export const withCommands = (text) => text.split(/(trimaran(?: (?:[\p{L}\p{N}_@%+=:,/.$-]|'[^']*'|\\.)+)+)/u).map((part, index) =>
  index % 2 ? html`<code>${part}</code>` : part);

export function Trouble({ error, onClose, children }) {
  return html`<div class=${`note ${error.is_notice || error.consent ? "waiting" : "bad"}`} role="alert"><div class="grow">
    <strong>${withCommands(error.message)}</strong>
      ${error.outcome === "indefinite" && error.code !== "peer-silent" && " It may have taken effect."}
      ${(error.details || []).map((detail) => html`<div class="path">${detail}</div>`)}
      ${error.hint && html`<div>${withCommands(error.hint)}</div>`}</div>
    ${children}${onClose && html`<button onClick=${onClose}>OK</button>`}</div>`;
}

/** Returns [busy, error, run]. `run` calls an action, and keeps its error until the next one. */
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

/** A button that opens a list of actions. `items` are {text, onClick, danger, disabled}; false ones are left out.
 * The button shows three dots, or the children. */
export function Menu({ label, items, children, main }) {
  const [isOpen, setOpen] = useState(false), button = useRef();
  const shown = items.filter(Boolean);
  if (!shown.length) return null;
  const close = () => {
    setOpen(false);
    button.current.focus({ preventScroll: true });
  };
  return html`<span class="menu" onClick=${(event) => event.stopPropagation()}>
    <button type="button" ref=${button} class=${children ? (main ? "main" : "") : "plain"} aria-label=${label} aria-haspopup="menu"
      aria-expanded=${isOpen} onClick=${() => setOpen(!isOpen)}>${children || html`<${Icon} name="dots"/>`}</button>
    ${isOpen && html`<${MenuItems} label=${label} items=${shown} button=${button.current} onClose=${close}/>`}</span>`;
}

function MenuItems({ label, items, button, onClose }) {
  const list = useRef();
  const enabled = () => [...list.current.querySelectorAll("button:enabled")];
  useLayoutEffect(() => {
    const menu = list.current;
    menu.showPopover(); // above all else, so that no list or dialog cuts it off
    const place = () => {
      const { top, bottom, right } = button.getBoundingClientRect(), { offsetWidth, offsetHeight } = menu;
      menu.style.left = `${Math.max(8, right - offsetWidth)}px`;
      menu.style.top = `${bottom + offsetHeight + 12 < innerHeight ? bottom + 4 : Math.max(8, top - offsetHeight - 4)}px`;
    };
    const closeIfOutside = (event) => button.parentNode.contains(event.target) || onClose();
    const listening = new AbortController(), options = { capture: true, signal: listening.signal };
    place();
    enabled()[0]?.focus({ preventScroll: true });
    addEventListener("pointerdown", closeIfOutside, options);
    addEventListener("scroll", place, options);
    addEventListener("resize", place, options);
    return () => listening.abort();
  }, []);
  const press = (event) => {
    const all = enabled(), now = all.indexOf(document.activeElement);
    const next = { ArrowDown: (now + 1) % all.length, ArrowUp: now - 1, Home: 0, End: -1 }[event.key];
    event.stopPropagation();
    if (next !== undefined) all.at(next)?.focus();
    if (event.key === "Escape" || event.key === "Tab") onClose();
    if (next !== undefined || event.key === "Escape") event.preventDefault();
  };
  return html`<div ref=${list} popover="manual" role="menu" aria-label=${label} onKeyDown=${press}>${items.map((item) => html`
    <button type="button" role="menuitem" key=${item.text} class=${item.danger ? "danger" : ""} disabled=${item.disabled}
      onClick=${() => { onClose(); item.onClick(); }}>${item.text}</button>`)}</div>`;
}

/** A modal dialog, open for as long as it is rendered. Its title is an h2. Put its buttons last, in `<div class="buttons">`. */
export function Dialog({ title, onClose, wide, children }) {
  const dialog = useRef();
  useLayoutEffect(() => {
    const element = dialog.current;
    element.showModal();
    return () => element.close(); // gives the focus back
  }, []);
  // The browser closes it at Escape. An element that has left the page was closed by the line above.
  const closed = (event) => event.target.isConnected && onClose();
  return html`<dialog ref=${dialog} class=${wide ? "wide" : ""} aria-label=${title} onClose=${closed}>
    <div class="dialog-title"><h2><bdi>${title}</bdi></h2>
      <button type="button" class="plain" aria-label="Close" onClick=${() => onClose()}><${Icon} name="close"/></button></div>
    <div class="dialog-body">${children}</div></dialog>`;
}

/** Show a dialog that belongs to no view. `draw` gets the function that closes it. Returns what that was called with. */
export function showDialog(draw) {
  const place = document.body.appendChild(document.createElement("div"));
  return new Promise((resolve) => render(draw((value) => {
    render(null, place);
    place.remove();
    resolve(value);
  }), place));
}

function Question({ title, text, yes = "OK", no = "Cancel", danger, field, other, work, answer }) {
  const [busy, error, run] = useAction(), input = useRef();
  useLayoutEffect(() => input.current?.select(), [error]);
  const send = async (event) => {
    event.preventDefault();
    const value = field ? input.current.value.trim() : true;
    if (!work || await run(() => work(value))) answer(value);
  };
  return html`<${Dialog} title=${title} onClose=${() => answer(false)}><form onSubmit=${send}>
    ${text && html`<p>${text}</p>`}
    ${field && html`<label>${field.label}<input ref=${input} required autofocus autocomplete="off" defaultValue=${field.value}/></label>`}
    ${error && html`<${Trouble} error=${error}/>`}
    <div class="buttons"><button type="button" autofocus=${danger && !field} onClick=${() => answer(false)}>${no}</button>
      ${other && html`<button type="button" onClick=${() => answer("other")}>${other}</button>`}
      <button class=${danger ? "main danger" : "main"} autofocus=${!danger && !field} disabled=${busy}>${yes}</button></div></form><//>`;
}

/** Ask a question in a dialog. Returns whether the answer is yes.
 * With `field`, which is {label, value}, it asks for a text, and returns that or false.
 * `other` is the text of a third button, which answers "other". `work` gets the answer; if it fails, the dialog stays and says why. */
export const ask = (question) => showDialog((answer) => html`<${Question} ...${question} answer=${answer}/>`);

const TOAST_MS = 5_000;
const toast = document.body.appendChild(Object.assign(document.createElement("div"),
  { className: "toast", role: "status", popover: "manual" }));
let toastTimer;
/** Say for a moment that something was done. Errors belong in `Trouble`, which stays. */
export function say(text) {
  clearTimeout(toastTimer);
  toast.togglePopover(false); // to come above a dialog that has opened since
  toast.togglePopover(true);
  toast.textContent = text;
  toastTimer = setTimeout(() => toast.togglePopover(false), TOAST_MS);
}

/** A text to pass on, such as a link, with a button that copies it. `label` names the field. */
export function Copy({ text, label }) {
  const [copied, setCopied] = useState(null), field = useRef();
  const copy = () => navigator.clipboard.writeText(text).then(() => setCopied(text), () => field.current.select());
  return html`<div class="row copy"><input ref=${field} readonly value=${text} aria-label=${label}
    onFocus=${(event) => event.target.select()}/>
    <button type="button" class="main" onClick=${copy}>${copied === text ? "Copied" : "Copy"}</button></div>`;
}
