// Small parts that several views use: texts of sizes and times, icons, maps of pieces, errors.

import { html, useEffect, useRef, useState } from "/preact.js";

// Sizes and times look as they do in the terminal (trimaran/formatting.py).
export function sized(bytes) {
  const units = ["B", "KiB", "MiB", "GiB", "TiB"];
  let unit = 0;
  for (; bytes >= 1024 && unit < units.length - 1; unit += 1) bytes /= 1024;
  return `${bytes.toFixed(unit === 0 ? 0 : 1)} ${units[unit]}`;
}
export const speed = (bytes) => `${sized(bytes)}/s`;
export const counted = (count, one, many = `${one}s`) => `${count} ${count === 1 ? one : many}`;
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

const PATHS = {
  down: "M8 3v9m0 0 4-4m-4 4L4 8",
  up: "M8 13V4m0 0 4 4M8 4 4 8",
  done: "m3.500 8.500 3 3 6-7",
  more: "m4 6 4 4 4-4",
  plus: "M8 3v10M3 8h10",
  people: "M6 7.500a2.200 2.200 0 1 0 0-4.400 2.200 2.200 0 0 0 0 4.400zM1.800 13c.3-2.300 2-3.600 4.200-3.600s3.900 1.300 4.200 3.600M10.500 7.300a2 2 0 1 0-.6-3.900M12 9.800c1.300.5 2 1.600 2.200 3.200",
  transfers: "M5 13V3m0 0L2.500 5.500M5 3l2.500 2.500M11 3v10m0 0 2.500-2.500M11 13l-2.500-2.500",
  trackers: "M3 3h10v4H3zM3 9h10v4H3zM5.500 5h.01M5.500 11h.01",
  settings: "M2.500 5h6m3 0h2M2.500 11h2m3 0h6M10 6.700a1.700 1.700 0 1 0 0-3.400 1.700 1.700 0 0 0 0 3.400zM6 12.700a1.700 1.700 0 1 0 0-3.400 1.700 1.700 0 0 0 0 3.400z",
};
export const Icon = ({ name }) => html`<svg class="icon" viewBox="0 0 16 16" aria-hidden="true"><path d=${PATHS[name]}/></svg>`;

/** A circle that fills as a file arrives. The text beside it says the same. */
export function Ring({ share, tone, icon }) {
  const length = 2 * Math.PI * 14;
  return html`<svg class=${`ring ${tone}`} viewBox="0 0 32 32" aria-hidden="true">
    <circle class="track" cx="16" cy="16" r="14"/>
    ${share > 0 && html`<circle class="share" cx="16" cy="16" r="14" transform="rotate(-90 16 16)" stroke-dasharray=${`${share * length} ${length}`}/>`}
    ${icon && html`<path d=${PATHS[icon]} transform="translate(8 8)"/>`}</svg>`;
}

/** Which parts of a file are complete: a digit from 0 to 9 for each part. */
export function PieceMap({ map, label }) {
  const stops = [...map].map((digit, index) => {
    const colour = `color-mix(in srgb, var(--accent) ${digit === "0" ? 0 : 20 + digit * 80 / 9}%, var(--track))`;
    return `${colour} ${index * 100 / map.length}% ${(index + 1) * 100 / map.length}%`;
  });
  return html`<div class="map" role="img" aria-label=${label} style=${{ backgroundImage: `linear-gradient(90deg, ${stops.join(", ")})` }}></div>`;
}

/** The speeds of the last minute. `now` is {down, up}. */
export function Speeds({ now }) {
  const latest = useRef(now), [history, setHistory] = useState([]);
  latest.current = now;
  useEffect(() => {
    const timer = setInterval(() => setHistory((before) => [...before, latest.current].slice(-60)), 1000);
    return () => clearInterval(timer);
  }, []);
  const top = Math.max(100_000, ...history.map((each) => Math.max(each.down, each.up)));
  const line = (kind) => history.map((each, index) =>
    `${(60 - history.length + index) * 100 / 59},${27 - each[kind] / top * 25}`).join(" ");
  return html`<div class="speeds">
    <svg viewBox="0 0 100 28" preserveAspectRatio="none" aria-hidden="true">
      <polyline class="up" points=${line("up")}/><polyline class="down" points=${line("down")}/></svg>
    <span aria-label=${`Receiving ${speed(now.down)}`}><${Icon} name="down"/>${speed(now.down)}</span>
    <span aria-label=${`Sending ${speed(now.up)}`}><${Icon} name="up"/>${speed(now.up)}</span></div>`;
}

/** Commands in a text, such as "Sign in: trimaran login USER", are set in another type. */
const withCommands = (text) => text.split(/(trimaran(?: (?:[\p{L}\p{N}_@%+=:,/.$-]|'[^']*'|\\.)+)+)/u).map((part, index) => index % 2 ? html`<code>${part}</code>` : part);

export function Trouble({ error, onClose, children }) {
  return html`<div class="note bad" role="alert"><div class="grow"><strong>${withCommands(error.message)}</strong>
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
