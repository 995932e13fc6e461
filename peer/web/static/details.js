// The details dialog of a file: its preview, the devices that have it, and its version history.

import { html, useState } from "/preact.js";
import { callAction } from "/api.js";
import {
  Dialog,
  ErrorNote,
  highlightCommands,
  showPrompt,
  showToast,
  useAction,
  withoutCommands,
} from "/components.js";
import { formatDevice, formatSize, formatTime, pluralize } from "/format.js";
import { formatUser } from "/roles.js";
import { Preview } from "/preview.js";
import { useQuery } from "/queries.js";
import { folderRoute, shareRef, versionRef } from "/routes.js";
import { patternOf, startDownload } from "/rows.js";
import { hasChanges, shareChanges } from "/sharing.js";
import { Swarm } from "/swarm.js";
import { Tags, tagVersion, tagsOf } from "/tags.js";
import { showInFolder } from "/trash.js";

const NAMES_MAX = 6;
const VERSIONS_SHOWN = 8;
const CHANGES_MAX = 200;
const LOCAL_POLL_MS = 3_000;
const ROLLOUT_POLL_MS = 4_000;

const displayName = (user, me) => (user === me ? "you" : formatUser(user));

const Fact = ({ label, children }) => html`<div><dt class="quiet">${label}</dt><dd>${children}</dd></div>`;

/**
 * The dialog. `file` is the share, `entry` is a file inside a shared folder or null for the share itself,
 * and `row` is the share's transfer row, if it has one. `tools` go in the title bar.
 */
export function Details({ tools, ...props }) {
  const { file, entry, onClose } = props;
  const name = entry?.path.split("/").pop() || file.name;
  // Another file gets a new body in the same dialog, so that the focus stays on the button that chose it.
  return html`<${Dialog} wide title=${name} tools=${tools} onClose=${onClose}>
    <${DetailsBody} key=${`${file.name}/${entry?.path}`} name=${name} ...${props}/><//>`;
}

function DetailsBody({ group, file, entry, name, row, me, onClose }) {
  const [old, setOld] = useState(null); // The earlier version that is being previewed.
  const path = entry?.path || "";
  const version = old || file;
  const shared = versionRef(version, old?.path || path);
  const { data: found, error: statError } = useQuery(path && "files.stat", { shared }, null, 0);
  const shown = (path && (found || entry)) || version;
  const history = useQuery("client.log", { shared: `${shareRef(file)}/${path}` }, [
    file.version,
    file.seeders,
  ]);
  const change = old || (path ? history.data?.changes.at(-1) : { ...file, changed_by: file.shared_by });
  const isGone = statError?.code === "no-such-path";
  return html`${
    old &&
    html`<div class="note waiting" role="status"><span class="grow">You are viewing version ${old.version}.</span>
      <button class="small" onClick=${() => setOld(null)}>Back to the current version</button></div>`
  }
    ${
      isGone
        ? html`<p class="quiet" role="status">Version ${version.version} of ${file.name} does not have ${path}.</p>`
        : shown.kind === "file" && html`<${Preview} key=${old?.version ?? 0} shared=${shared} name=${name}/>`
    }
    <dl class="facts">
      ${
        !isGone &&
        (shown.kind === "link"
          ? html`<${Fact} label="Link target"><bdi>${shown.target}</bdi><//>`
          : html`<${Fact} label="Size">${formatSize(shown.size_bytes)}<//>`)
      }
      ${!isGone && path && shown.kind === "file" && html`<${Fact} label="Modified">${formatTime(shown.modified_at)}<//>`}
      ${
        change?.changed_by &&
        html`<${Fact} label="Changed">${formatTime(change.shared_at)}, by <bdi>${displayName(change.changed_by, me)}</bdi><//>`
      }
      ${!old && html`<${Devices} file=${file} row=${row}/>`}
    </dl>
    ${!old && !isGone && html`<${LocalStatus} group=${group} file=${file} entry=${path && entry} row=${row} onClose=${onClose}/>`}
    ${!old && row?.swarm && html`<${Swarm} swarm=${row.swarm}/>`}
    <${Versions} file=${file} path=${path} history=${history} old=${old} me=${me}
      onPreview=${(entry || file).kind === "file" ? setOld : null}/>`;
}

const SYNC_STATUSES = {
  done: "has the parts that it syncs",
  fetching: "is downloading it",
  failed: "failed to sync it",
  offline: "is offline",
};

/** One list of the devices that have all of the current version, and of those that sync it. */
function Devices({ file, row }) {
  const rollout = useQuery("client.rollout", { shared: versionRef(file) }, null, ROLLOUT_POLL_MS).data;
  const changes = [file.manifest_id, file.seeders, file.copies?.all, row?.state, rollout?.done];
  const info = useQuery("files.info", { shared: shareRef(file) }, changes, 0).data;
  if (!info) {
    return null;
  }
  const devices = new Map(); // A device that needs attention keeps its place at the top.
  for (const device of rollout?.devices ?? []) {
    if (device.sync_status !== "unwanted") {
      devices.set(device.peer_id, { ...device, note: SYNC_STATUSES[device.sync_status] });
    }
  }
  for (const holder of [...info.peers.filter((peer) => peer.complete), ...info.holders]) {
    const known = devices.get(holder.peer_id);
    if (known?.sync_status !== "failed") {
      const note = holder.offline_since ? "has it, and is offline" : "has it";
      devices.set(holder.peer_id, { ...holder, device: holder.device || known?.device, note });
    }
  }
  const syncing = rollout ? rollout.done + rollout.fetching + rollout.failed + rollout.offline : 0;
  const others = Math.max(devices.size, syncing) - NAMES_MAX;
  const line = ({ peer_id, user, device, sync_status, note, reason }) => {
    return html`<li key=${peer_id} class=${sync_status === "failed" ? "state bad" : ""}>
      <bdi>${formatDevice({ user, device })}</bdi> ${note}${reason && html`: <bdi>${reason}</bdi>`}</li>`;
  };
  return html`<${Fact} label="Devices"><ul>${[...devices.values()].slice(0, NAMES_MAX).map(line)}
    ${others > 0 && html`<li class="quiet">and ${pluralize(others, "other")}</li>`}
    ${!devices.size && html`<li>No single device has all of it</li>`}</ul><//>`;
}

/** The file's status on this device, with buttons to download it, share changes, or show it in its folder. */
function LocalStatus({ group, file, entry, row, onClose }) {
  const path = entry?.path || "";
  const [busy, error, run, clearError] = useAction();
  const target = { group: file.group, name: file.name, path };
  const isHere = useQuery(
    row && "ui.is_here",
    target,
    [row?.state, row?.manifest_id, row?.size_bytes],
    LOCAL_POLL_MS,
  ).data;
  const isDownloading = row && !["complete", "changed", "missing", "failed"].includes(row.state);
  const isOld = row && row.manifest_id !== file.manifest_id;
  const download = () =>
    run(async () => {
      await startDownload(file, entry ? [patternOf(entry)] : []);
      showToast(`Downloading ${path || file.name}. The file list shows its progress.`);
    });
  const share = () => {
    onClose(); // The file list behind the dialog shows the progress.
    shareChanges(group, file, row);
  };
  const percent = row?.size_bytes ? Math.floor((row.done_bytes * 100) / row.size_bytes) : 0;
  let status = "";
  if (isDownloading) {
    status = `${row.state === "paused" ? "Paused at" : "Downloading:"} ${percent} %`;
  } else if (isHere) {
    status = isOld ? "An older version is on this device" : "On this device";
  }
  return html`<div class="buttons here">
      ${
        !isDownloading &&
        (!isHere || isOld) &&
        html`<button class="main" disabled=${busy}
        onClick=${download}>${isHere ? "Update" : "Download"}</button>`
      }
      ${hasChanges(group, file, row) && html`<button onClick=${share}>Share my changes</button>`}
      ${isHere && html`<button onClick=${() => showInFolder(file.group, file.name, path)}>Show in folder</button>`}
      <span class="quiet" role="status">${status}</span></div>
    ${row?.reason && html`<p class="quiet path">${highlightCommands(isOld ? withoutCommands(row.reason) : row.reason)}</p>`}
    ${error && html`<${ErrorNote} error=${error} onClose=${clearError}/>`}`;
}

/** Says so if the content of a history entry cannot be fetched now. */
export function Availability({ change }) {
  if (change.is_gone) {
    return html`<span class="state bad">Gone: no device has it</span>`;
  }
  const text = { no: "No online device has it", maybe: "May be unavailable" }[change.available];
  return text && html`<span class="state waiting">${text}</span>`;
}

/** Restore a version, or a path in it, after a confirmation. `run(work)` must display the error that `work` throws. */
export async function restoreVersion(version, path, run, onRestored) {
  const subject = path || (version.kind === "folder" ? `The whole folder ${version.name}` : version.name);
  const text = `${subject} reverts to version ${version.version} for everyone. The current version remains in the history.`;
  if (!(await showPrompt({ title: `Restore version ${version.version}?`, text, yes: "Restore" }))) {
    return;
  }
  await run(async () => {
    const { warnings } = await callAction("client.restore", { shared: versionRef(version, path) });
    const message = `Version ${version.version} was restored.`;
    onRestored();
    // Throw warnings as a notice, which stays visible until it is dismissed. A toast would disappear.
    if (warnings.length) {
      throw { message, hint: warnings.join(" "), is_notice: true };
    }
    showToast(message);
  });
}

/**
 * The versions that changed the share or `path`.
 * `old` is the earlier version that is being previewed, if any. `onPreview` receives
 * the version to preview, or null for the current one; it is null if the item has no preview.
 */
function Versions({ file, path, history, old, me, onPreview }) {
  const { data, error: problem } = history;
  const [isAll, setAll] = useState(false);
  const [compared, setCompared] = useState(0);
  const [busy, error, run, clearError] = useAction();
  if (!data) {
    return problem && html`<p class="quiet">The versions cannot be listed: ${problem.message}</p>`;
  }
  const mayTag = !path && file.may_replace;
  const isTagged = (version) => !path && tagsOf(file, version).length > 0;
  if (data.changes.length < 2 && !data.warnings.length && !mayTag && !isTagged(file)) {
    return null;
  }
  const restore = (version) => restoreVersion(version, path, run, () => onPreview?.(null));
  const newest = [...data.changes].reverse();
  const shown = isAll
    ? newest
    : newest.filter((version, index) => index < VERSIONS_SHOWN || isTagged(version));
  const button = (text, version, onClick, attributes) => {
    return html`<button class="small" aria-label=${`${text}: version ${version.version}`}
    onClick=${onClick} ...${attributes}>${text}</button>`;
  };
  return html`<section class="versions" aria-label="Versions"><h3>Versions</h3>
    ${data.warnings.map((warning) => html`<p class="quiet" key=${warning}>${warning}</p>`)}
    ${error && html`<${ErrorNote} error=${error} onClose=${clearError}/>`}
    <ul>${shown.map((version) => {
      const index = newest.indexOf(version);
      const isOther = version.manifest_id !== newest[0].manifest_id && !version.is_deleted;
      const isLost = version.available === "no";
      const isOpen = compared === version.version;
      const previous = newest[index + 1];
      return html`<li key=${version.version} class=${version.version === old?.version ? "looked-at" : ""}><div class="row">
          <strong class="count">${version.version}</strong>
          <span class="grow"><bdi>${version.summary}</bdi>${!path && html`<${Tags} file=${file} version=${version} me=${me}/>`}<br/>
            <span class="quiet">${formatTime(version.shared_at)}${!version.is_deleted && ` · ${formatSize(version.size_bytes)}`}${index === 0 && " · current"}</span>
            ${version.message && html`<br/><bdi class="quiet">${version.message}</bdi>`}</span>
          ${(isOther || version.is_gone) && html`<${Availability} change=${version}/>`}
          ${
            previous &&
            !path &&
            file.kind === "folder" &&
            button("Changes", version, () => setCompared(isOpen ? 0 : version.version), {
              "aria-expanded": isOpen,
            })
          }
          ${isOther && !path && version.kind === "folder" && button("Browse", version, () => location.assign(folderRoute(file.group, [file.name], version.version)))}
          ${isOther && onPreview && !version.is_gone && button("Preview", version, () => onPreview(version))}
          ${mayTag && !version.is_gone && button("Tag…", version, () => tagVersion(file, version, me))}
          ${isOther && file.may_replace && !isLost && button("Restore", version, () => restore(version), { disabled: busy })}</div>
        ${isOpen && previous && html`<${Changes} before=${previous} after=${version}/>`}</li>`;
    })}</ul>
    ${shown.length < newest.length && html`<button class="small" onClick=${() => setAll(true)}>Show all ${newest.length}</button>`}
  </section>`;
}

function Changes({ before, after }) {
  const { data: changes, error } = useQuery(
    "client.diff",
    { shared: versionRef(before), other: versionRef(after) },
    null,
    0,
  );
  if (error) {
    return html`<${ErrorNote} error=${error}/>`;
  }
  if (!changes?.length) {
    return html`<p class="changes quiet" role="status">${changes ? "No files changed." : "Comparing…"}</p>`;
  }
  const sizes = (change) =>
    [...new Set([change.old_bytes, change.new_bytes].filter(Number.isFinite).map(formatSize))].join(" → ");
  return html`<ul class="changes" tabindex="0" aria-label=${`Changes in version ${after.version}`}>
    ${changes.slice(0, CHANGES_MAX).map(
      (change) => html`<li key=${change.path}><span class=${`change ${change.change}`}>${change.change}</span>
      <span class="grow">${change.old_path && html`<bdi>${change.old_path}</bdi> → `}<bdi>${change.path}</bdi></span>
      <span class="quiet">${sizes(change)}</span></li>`,
    )}
    ${changes.length > CHANGES_MAX && html`<li class="quiet">and ${pluralize(changes.length - CHANGES_MAX, "other change")}</li>`}</ul>`;
}
