// Formatting of sizes, rates, times, devices and lists. Sizes and times match the output of the command line.

import { formatUser } from "/roles.js";

/** Format a byte count with binary units, such as "1.5 MiB". */
export function formatSize(bytes) {
  const units = ["B", "KiB", "MiB", "GiB", "TiB"];
  let unit = 0;
  while (bytes >= 1024 && unit < units.length - 1) {
    bytes /= 1024;
    unit += 1;
  }
  return `${bytes.toFixed(unit === 0 ? 0 : 1)} ${units[unit]}`;
}

export const formatRate = (bytes) => `${formatSize(bytes)}/s`;

/** Format a count with its noun, such as "1 file" or "1,200 files". */
export const pluralize = (count, singular, plural = `${singular}s`) =>
  `${count.toLocaleString("en")} ${count === 1 ? singular : plural}`;

export function formatTimeLeft(seconds) {
  if (!Number.isFinite(seconds)) {
    return "";
  }
  if (seconds < 60) {
    return "under 1 minute left";
  }
  const minutes = Math.round(seconds / 60);
  return minutes < 90
    ? `${pluralize(minutes, "minute")} left`
    : `${pluralize(Math.round(minutes / 60), "hour")} left`;
}
const MONTHS = "Jan Feb Mar Apr May Jun Jul Aug Sep Oct Nov Dec".split(" ");

/** Format an RFC 3339 timestamp, or milliseconds since the Unix epoch, as a local date. */
export function formatDate(when) {
  const date = new Date(when);
  return `${date.getDate()} ${MONTHS[date.getMonth()]} ${date.getFullYear()}`;
}

export const formatTime = (when) => `${formatDate(when)}, ${new Date(when).toTimeString().slice(0, 5)}`;

/** Name a person's device in a sentence, such as "ana's laptop". This must agree with `format_device` in the daemon. */
export const formatDevice = ({ user, device }) =>
  `${formatUser(user)}'s ${!device || device === user ? "device" : device}`;

/** Like `formatDevice`, for a device that the daemon reports as USER/DEVICE. */
export function formatDeviceLabel(label) {
  const [, user, device] = label.match(/^([^/]*)\/?(.*)$/s);
  return formatDevice({ user, device });
}

/** Return the path that an `exact_pattern` of the daemon matches. */
export const pathOfPattern = (pattern) => pattern.slice(1).replace(/\\(.)/g, "$1");

/** Replace the backticks around Git commands, which the daemon writes for a terminal. */
export const quoteGitCommands = (text) => text.replace(/`(git \w+)`/g, "“$1”");

/** Return the type of the invite in a pasted text, such as "device". A mail program may have wrapped and quoted it anywhere. */
export const inviteType = (text) =>
  text
    .replace(/[\s>|\p{Cf}]/gu, "")
    .match(/trimaran-(\w+):/i)?.[1]
    .toLowerCase();

export const NAMES_SHOWN = 5;

/** Join names as "a, b and c". Names beyond `NAMES_SHOWN` are only counted. `total` is Infinity if it is unknown. */
export function formatList(names, conjunction = "and", total = names.length) {
  const shown = names.slice(0, NAMES_SHOWN);
  const others = Number.isFinite(total) ? (total - shown.length).toLocaleString("en-US") : "many";
  const all = total > shown.length ? [...shown, `${others} more`] : shown;
  return all.length > 1 ? `${all.slice(0, -1).join(", ")} ${conjunction} ${all.at(-1)}` : all.join("");
}

/**
 * Quote a command argument if necessary, for a Unix shell and for PowerShell alike.
 * A character that one of them would act on even inside double quotes becomes a question mark.
 */
export const shellQuote = (word) =>
  /^[\p{L}\p{N}_/][\p{L}\p{N}_@+=:/.-]*$/u.test(word)
    ? word
    : `"${word.replace(/[$`"\\!“”„\p{Cc}]/gu, "?")}"`;
