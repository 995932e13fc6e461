// One file of a group in a dialog of its own: its preview, who has it, how far its rollout is, and its versions.

import { html, useState } from "/preact.js";
import { act } from "/peer.js";
import { useAnswer } from "/answers.js";
import { pinned, sharedOf } from "/place.js";
import { Preview } from "/preview.js";
import { get, patternOf } from "/rows.js";
import { hasChanges, shareChanges } from "/sharing.js";
import { showInFolder } from "/trash.js";
import { Dialog, Trouble, ask, counted, say, sized, time, useAction, withCommands } from "/parts.js";

const NAMES_MAX = 6;
const VERSIONS_SHOWN = 8;
const CHANGES_MAX = 200;
const HERE_MS = 3_000;
const ROLLOUT_MS = 4_000;

const who = (user, me) => (user === me ? "you" : user);
const Fact = ({ label, children }) => html`<div><dt class="quiet">${label}</dt><dd>${children}</dd></div>`;

/** `entry` is a path within a shared folder, or null for the share itself. `row` is the share's row of `ps`, if it has one. */
export function Details({ group, file, entry, row, me, onClose }) {
  const [old, setOld] = useState(null); // an earlier version that is looked at
  const path = entry?.path || "", name = path.split("/").pop() || file.name, version = old || file;
  const shared = pinned(version, path);
  const { answer: found, error: missing } = useAnswer(path && "files.stat", { shared }, null, 0);
  const shown = (path && (found || entry)) || version;
  const isGone = missing?.code === "no-such-path";
  return html`<${Dialog} wide title=${name} onClose=${onClose}>
    ${old && html`<div class="note waiting" role="status"><span class="grow">You are looking at version ${old.version}.</span>
      <button class="small" onClick=${() => setOld(null)}>Back to the current one</button></div>`}
    ${isGone ? html`<p class="quiet" role="status">Version ${version.version} of ${file.name} does not have ${path}.</p>`
      : shown.kind === "file" && html`<${Preview} key=${old?.version ?? 0} shared=${shared} name=${name}/>`}
    <dl class="facts">
      ${!isGone && (shown.kind === "link" ? html`<${Fact} label="A link to"><bdi>${shown.target}</bdi><//>`
        : html`<${Fact} label="Size">${sized(shown.size_bytes)}<//>`)}
      ${!isGone && path && shown.kind === "file" && html`<${Fact} label="Changed">${time(shown.modified_at)}<//>`}
      <${Fact} label="Shared">${time(version.shared_at)}, by <bdi>${who(version.shared_by, me)}</bdi><//>
      ${!old && html`<${Copies} file=${file} row=${row}/><${Rollout} file=${file}/>`}
    </dl>
    ${!old && !isGone && html`<${Here} group=${group} file=${file} entry=${path && entry} row=${row} onClose=${onClose}/>`}
    <${Versions} file=${file} path=${path} me=${me} old=${old}
      onLook=${(entry || file).kind === "file" && setOld}/>
  <//>`;
}

function Copies({ file, row }) {
  const { manifest_id, seeders, copies } = file;
  const info = useAnswer("files.info", { shared: sharedOf(file) }, [manifest_id, seeders, copies?.all, row?.state], 0).answer;
  if (!info) return null;
  const holders = info.holders.length ? info.holders : info.peers.filter((peer) => peer.complete);
  const count = Math.max(info.copies?.all || 0, holders.length);
  const words = (each) => `${each.user}${each.computer ? `/${each.computer}` : ""}${each.off_since ? " (off)" : ""}`;
  return html`<${Fact} label="Copies">
    <span class=${count < 2 ? "state waiting" : ""}>${count ? `On ${counted(count, "computer")}` : "No computer has all of it"}</span>
    <ul class="quiet">${holders.slice(0, NAMES_MAX).map((each) => html`<li key=${each.peer_id}><bdi>${words(each)}</bdi></li>`)}
      ${count > NAMES_MAX && html`<li>and ${counted(count - NAMES_MAX, "other")}</li>`}</ul><//>`;
}

/** How far the computers that follow the group are with this file. The trackers name at most 100, and count the rest. */
function Rollout({ file }) {
  const rollout = useAnswer("client.rollout", { shared: pinned(file) }, null, ROLLOUT_MS).answer;
  const behind = rollout ? rollout.fetching + rollout.failed + rollout.off : 0;
  if (!rollout || !(rollout.done + behind)) return null;
  const listed = rollout.followers.filter((each) => !["done", "unwanted"].includes(each.standing)).slice(0, NAMES_MAX);
  const words = { off: "is off", fetching: "is fetching it", failed: "does not have it" };
  return html`<${Fact} label="Followers">
    ${rollout.done.toLocaleString("en")} of ${(rollout.done + behind).toLocaleString("en")} ${rollout.done === 1 ? "has" : "have"} it
    <ul class="quiet">${listed.map((each) => html`<li key=${each.peer_id} class=${each.standing === "failed" ? "state bad" : ""}>
        <bdi>${each.user}/${each.computer}</bdi> ${words[each.standing]}${each.why && html`: <bdi>${each.why}</bdi>`}</li>`)}
      ${behind > listed.length && html`<li>and ${counted(behind - listed.length, "other")}</li>`}
      ${rollout.is_list_full && html`<li>There may be more: the trackers have no room for them.</li>`}</ul><//>`;
}

/** Whether this computer has the file, and the buttons to get it and to find it. */
function Here({ group, file, entry, row, onClose }) {
  const path = entry?.path || "";
  const [busy, error, run, forget] = useAction();
  const at = { group: file.group, name: file.name, path };
  const isHere = useAnswer(row && "page.is_here", at, [row?.state, row?.manifest_id, row?.size_bytes], HERE_MS).answer;
  const isComing = row && !["complete", "changed", "missing", "failed"].includes(row.state);
  const isOld = row && row.manifest_id !== file.manifest_id;
  const begin = () => run(async () => {
    await get(file, entry ? [patternOf(entry)] : []);
    say(`Getting ${path || file.name}. The list says if it has to wait or to ask.`);
  });
  const share = () => {
    onClose(); // the list shows how it goes
    shareChanges(group, file, row);
  };
  const percent = row?.size_bytes ? Math.floor(row.done_bytes * 100 / row.size_bytes) : 0;
  const words = isComing ? `${row.state === "paused" ? "Paused at" : "Arriving:"} ${percent} %`
    : isHere ? `${isOld ? "An older version is on" : "On"} this computer` : "";
  return html`<div class="buttons here">
      ${!isComing && (!isHere || isOld) && html`<button class="main" disabled=${busy}
        onClick=${begin}>${isHere ? "Update" : "Get"}</button>`}
      ${hasChanges(group, file, row) && html`<button onClick=${share}>Share my changes</button>`}
      ${isHere && html`<button onClick=${() => showInFolder(file.group, file.name, path)}>Show in folder</button>`}
      <span class="quiet" role="status">${words}</span></div>
    ${row?.reason && html`<p class="quiet path">${withCommands(row.reason)}</p>`}
    ${error && html`<${Trouble} error=${error} onClose=${forget}/>`}`;
}

/** `onLook` gets the version to preview, or null for the current one. It is false if there is nothing to preview. */
function Versions({ file, path, me, old, onLook }) {
  const { answer: versions, error: problem } = useAnswer("client.log", { shared: sharedOf(file) }, [file.version, file.seeders]);
  const [isAll, setAll] = useState(false), [compared, setCompared] = useState(0), [busy, error, run, forget] = useAction();
  if (!versions) return problem && html`<p class="quiet">The versions cannot be listed: ${problem.message}</p>`;
  if (versions.length < 2) return null;
  const restore = async (version) => {
    const what = file.kind === "folder" ? `The whole folder ${file.name}` : file.name;
    const text = `${what} gets the content of version ${version.version} again, for everybody. The current one stays in the list.`;
    if (!await ask({ title: `Restore version ${version.version}?`, text, yes: "Restore" })) return;
    await run(async () => {
      const { warnings } = await act("client.restore", { shared: pinned(version), message: `Restored version ${version.version}` });
      const message = `Version ${version.version} is restored.`;
      if (onLook) onLook(null);
      if (warnings.length) throw { message, hint: warnings.join(" "), is_notice: true }; // it stays until it is read
      say(message);
    });
  };
  const newest = [...versions].reverse(), shown = isAll ? newest : newest.slice(0, VERSIONS_SHOWN);
  const button = (text, each, onClick, more) => html`<button class="small" aria-label=${`${text}: version ${each.version}`}
    onClick=${onClick} ...${more}>${text}</button>`;
  return html`<section class="versions" aria-label="Versions"><h3>Versions${path && html` of <bdi>${file.name}</bdi>`}</h3>
    ${error && html`<${Trouble} error=${error} onClose=${forget}/>`}
    <ul>${shown.map((each, index) => {
      const isOther = each.manifest_id !== file.manifest_id, isOpen = compared === each.version, before = newest[index + 1];
      return html`<li key=${each.version} class=${each.version === old?.version ? "looked-at" : ""}><div class="row">
          <strong class="count">${each.version}</strong>
          <span class="grow">${time(each.shared_at)}, by <bdi>${who(each.shared_by, me)}</bdi>
            <span class="quiet"> · ${sized(each.size_bytes)}${index === 0 && " · current"}</span>
            ${each.message && html`<br/><bdi class="quiet">${each.message}</bdi>`}</span>
          ${isOther && !each.seeders && html`<span class="state waiting">No running computer has all of it</span>`}
          ${before && file.kind === "folder"
            && button("Changes", each, () => setCompared(isOpen ? 0 : each.version), { "aria-expanded": isOpen })}
          ${isOther && onLook && button("Preview", each, () => onLook(each))}
          ${isOther && file.may_replace && each.seeders > 0 && button("Restore", each, () => restore(each), { disabled: busy })}</div>
        ${isOpen && before && html`<${Changes} before=${before} after=${each}/>`}</li>`;
    })}</ul>
    ${shown.length < newest.length && html`<button class="small" onClick=${() => setAll(true)}>Show all ${newest.length}</button>`}
  </section>`;
}

function Changes({ before, after }) {
  const { answer: changes, error } = useAnswer("client.diff", { shared: pinned(before), other: pinned(after) }, null, 0);
  if (error) return html`<${Trouble} error=${error}/>`;
  if (!changes?.length) return html`<p class="changes quiet" role="status">${changes ? "No file has changed." : "Comparing…"}</p>`;
  const sizes = (each) => [...new Set([each.old_bytes, each.new_bytes].filter(Number.isFinite).map(sized))].join(" → ");
  return html`<ul class="changes" tabindex="0" aria-label=${`Changes in version ${after.version}`}>
    ${changes.slice(0, CHANGES_MAX).map((each) => html`<li key=${each.path}><span class=${`change ${each.change}`}>${each.change}</span>
      <span class="grow">${each.old_path && html`<bdi>${each.old_path}</bdi> → `}<bdi>${each.path}</bdi></span>
      <span class="quiet">${sizes(each)}</span></li>`)}
    ${changes.length > CHANGES_MAX && html`<li class="quiet">and ${counted(changes.length - CHANGES_MAX, "other change")}</li>`}</ul>`;
}
