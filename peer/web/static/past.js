// A read-only view of a shared folder as it was. Its files are previewed and saved by the browser, so that the
// files on this device stay as they are.
//
// `when` is the part of the route that selects the version: a local time such as 2027-01-05T14:00, or a version's
// number, tag or hash. `file` is the share as it is now, and `version` is the selected version.

import { html, useRef, useState } from "/preact.js";
import { ApiError, callAction, runSlowRequest } from "/api.js";
import { Dialog, ErrorNote, Icon, SafeName, iconOf, showPrompt, useAction } from "/components.js";
import { Availability, restoreVersion } from "/details.js";
import { formatSize, formatTime, pluralize } from "/format.js";
import { FileTable, Stepper } from "/gallery.js";
import { runSingleJob } from "/jobs.js";
import { Preview } from "/preview.js";
import { useQuery } from "/queries.js";
import { folderRoute, shareRef, versionRef } from "/routes.js";
import { COLUMNS } from "/rows.js";
import { useFolder } from "/sources.js";
import { Tags } from "/tags.js";

const MINUTE_MS = 60_000;
const PAST_COLUMNS = [
  ...COLUMNS.filter(({ name }) => ["name", "modified", "size"].includes(name)),
  { name: "here", text: "Download", isUnseen: true },
];

/** Return the last millisecond of the minute that `when` names, or NaN if it is not a time. */
const timeOf = (when) => (/^[\d-]{10}T\d\d:\d\d$/.test(when) ? Date.parse(when) + MINUTE_MS - 1 : NaN);

/** Ask for a time, and open the folder at `path` as it was then. `when` is the one that is shown now, if any. */
export async function goToDate(group, path, when = "") {
  const now = new Date(Date.now() - new Date().getTimezoneOffset() * MINUTE_MS).toISOString().slice(0, 16);
  const field = {
    label: "Date and time",
    type: "datetime-local",
    max: now,
    value: timeOf(when) ? when : now,
  };
  const chosen = await showPrompt({ title: `Show ${path.at(-1)} as it was`, field, yes: "Show" });
  if (chosen) {
    location.assign(folderRoute(group, path, chosen));
  }
}

/** Let the browser save a file. It would give no reason for a failure, so the first byte is read here beforehand. */
async function saveFile({ entry, name }) {
  const { address } = await callAction("ui.preview", { shared: versionRef(entry, entry.path) });
  if (entry.size_bytes) {
    const response = await runSlowRequest(() => fetch(address, { headers: { Range: "bytes=0-0" } }));
    if (!response.ok) {
      throw new ApiError((await response.json()).error);
    }
  }
  Object.assign(document.createElement("a"), { href: address, download: name }).click();
}

/** Return the history entry that wrote a path of a version, which says whether its content still exists. */
const useLastChange = (file, version, path) =>
  useQuery("client.log", { shared: versionRef(version, path), count: 1 }, file.seeders).data?.changes.at(-1);

const mayRestore = (file, version, change) =>
  file.may_replace &&
  version.version !== file.version &&
  change &&
  !change.is_deleted &&
  change.available !== "no";

/** `path` is the share's name followed by the folder names inside it. The other props are those of `Folder`. */
export function Past({ file, when, path, ...listing }) {
  const at = timeOf(when);
  const query = at
    ? { shared: shareRef(file), at: at / 1000 }
    : { shared: `${shareRef(file)}@${when}`, at: null };
  const { data: version, error } = useQuery("client.resolve", query, [file.version, file.tags], 0);
  const exits = html`<button class="small" onClick=${() => goToDate(file.group, path, when)}>Another date</button>
    <button class="small" onClick=${() => location.assign(folderRoute(file.group, path))}>Back to the current version</button>`;
  if (version) {
    return html`<${PastFolder} key=${version.version} ...${{ file, version, when, path, exits, ...listing }}/>`;
  }
  return error
    ? html`<${ErrorNote} error=${{ ...error, message: error.message, hint: "" }}>${exits}<//>`
    : html`<p class="empty late" role="status">Finding the version…</p>`;
}

function PastFolder({ file, version, when, path, exits, search, order, onOrder }) {
  const [opened, setOpened] = useState(null);
  const [tries, setTries] = useState(0);
  const sourceRef = useRef();
  const inner = path.slice(1).join("/");
  const source = useFolder(version, path.slice(1), search, order, tries);
  const change = useLastChange(file, version, inner);
  const restore = (item) => {
    const run = (work) => {
      setOpened(null); // The progress and any error are behind the dialog.
      return runSingleJob("Restoring", item ?? { name: path.at(-1) }, work);
    };
    // After one file, the user may want to restore more.
    const leave = () => item || location.assign(folderRoute(file.group, path));
    restoreVersion(version, item?.entry.path ?? inner, run, leave);
  };
  const cells = (item) => {
    const name = html`<${Icon} name=${iconOf(item)}/><${SafeName}>${item.name}<//>`;
    const href = folderRoute(file.group, [file.name, ...item.entry.path.split("/")], when);
    return html`<td class="column-name"><div class="named">${
      item.kind === "folder"
        ? html`<a class="name" href=${href} title=${item.name}>${name}</a>`
        : html`<button class="name" title=${item.name} onClick=${() => setOpened(item)}>${name}</button>`
    }${item.where.length > 0 && html`<span class="where quiet">in <${SafeName}>${item.where.join(" › ")}<//></span>`}</div></td>
      <td class="column-modified">${item.modified && formatTime(item.modified)}</td>
      <td class="column-size">${item.kind !== "link" && formatSize(item.size)}</td>
      <td class="column-here">${
        item.kind === "file" &&
        html`<button class="plain get" title="Download" aria-label=${`Download ${item.name}`}
          onClick=${() => runSingleJob("Downloading", item, saveFile)}><${Icon} name="down"/></button>`
      }</td>`;
  };
  const isAbsent = source.error?.code === "no-such-path";
  let placeholder = search ? "No matching files" : "This folder was empty";
  if (isAbsent) {
    placeholder = `Version ${version.version} of ${file.name} has no such folder`;
  }
  const heading = `As it was on ${formatTime(timeOf(when) || version.shared_at)}`;
  return html`<section class="note waiting past" aria-label="Earlier version"><${Icon} name="clock"/>
      <div class="grow"><strong>${heading}.</strong> This view is read-only.
        <div>Version ${version.version}${timeOf(when) > 0 && `, of ${formatTime(version.shared_at)}`}${version.version === file.version && ", which is still current"}
          <${Tags} file=${file} version=${version}/> ${change && html`<${Availability} change=${change}/>`}</div>
        ${!version.is_exact && html`<div>The history has a gap here, so a later version may have been current at that time.</div>`}</div>
      ${mayRestore(file, version, change) && html`<button class="small" onClick=${() => restore(null)}>Restore this folder</button>`}
      ${exits}</section>
    <div class="browser">
      ${source.error && !isAbsent && html`<${ErrorNote} error=${source.error}><button onClick=${() => setTries(tries + 1)}>Try again</button><//>`}
      <${FileTable} sourceRef=${sourceRef} label=${`Earlier files in ${path.at(-1)}`} source=${source} order=${order} onOrder=${onOrder}
        columns=${PAST_COLUMNS} cells=${cells}>
        ${source.isLoading && html`<p class="empty late" role="status">Fetching the list…</p>`}
        ${!source.isLoading && !source.total && (isAbsent || !source.error) && html`<div class="empty"><h2>${placeholder}</h2></div>`}<//>
      <div class="bar quiet" role="status">${source.total > 0 && pluralize(source.total, "item")}</div></div>
    ${
      opened &&
      html`<${Dialog} wide title=${opened.name} onClose=${() => setOpened(null)}
        tools=${source.total > 1 && html`<${Stepper} item=${opened} sourceRef=${sourceRef} onOpen=${setOpened}/>`}>
        <p class="note waiting">${heading}.</p>
        <${PastFile} key=${opened.key} file=${file} version=${version} item=${opened} onRestore=${() => restore(opened)}/><//>`
    }`;
}

function PastFile({ file, version, item, onRestore }) {
  const { path, target } = item.entry;
  const [busy, error, run, clearError] = useAction();
  const change = useLastChange(file, version, path);
  const hasContent = item.kind === "file" && !change?.is_gone;
  return html`${hasContent && html`<${Preview} shared=${versionRef(version, path)} name=${item.name}/>`}
    ${target && html`<p>A link to <bdi>${target}</bdi></p>`}
    <div class="buttons here">
      ${hasContent && html`<button class="main" disabled=${busy} onClick=${() => run(() => saveFile(item))}>Download</button>`}
      ${mayRestore(file, version, change) && html`<button onClick=${onRestore}>Restore</button>`}
      ${change && html`<${Availability} change=${change}/>`}</div>
    ${error && html`<${ErrorNote} error=${error} onClose=${clearError}/>`}`;
}
