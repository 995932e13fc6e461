// The files of a group on this computer: the trash, conflicts, and "Show in folder". local_files.py has their actions.

import { html, useEffect, useState } from "/preact.js";
import { act } from "/peer.js";
import { useAnswer } from "/answers.js";
import { sharedOf } from "/place.js";
import { Copy, Dialog, Menu, Trouble, ask, counted, day, isAdmin, say, showDialog, sized, time, useAction, withCommands } from "/parts.js";

const REMOVED_MAX = 200;
const CONFLICTS_SHOWN = 3;
const REASONS = { replaced: "A new version came", dropped: "A new version lacks it", changed: "Changed here", shared: "Shared from here" };
const reasonOf = ({ reason, path }) => (reason === "changed" && /\.conflict(\.[^./]*)?$/.test(path) ? "A conflict" : REASONS[reason]);
const lastPart = (path) => path.split("/").pop();

const tell = (title, content) => { showDialog((close) => html`<${Dialog} title=${title} onClose=${close}>${content}<//>`); };

const show = (action, what) => act(action, what).then(
  ({ path, is_shown }) => (is_shown ? say(`The file manager shows ${path}`) : tell("Where it is", html`
    <p>No file manager could be opened. This is the path on the computer of this peer:</p><${Copy} text=${path} label="Path"/>`)),
  (error) => tell("Show in folder", html`<${Trouble} error=${error}/>`));

/** `group` and `name` are the names of a group and of a share. `path` is within the share. */
export const showInFolder = (group, name, path) => show("page.show_in_folder", { group, name, path: path || "" });

export const Trash = ({ group }) => html`<${OwnTrash} group=${group.name}/><${Removed} group=${group}/>`;

function OwnTrash({ group }) {
  const [search, setSearch] = useState(""), [busy, error, run, forget] = useAction();
  const { answer: found, error: problem } = useAnswer("page.trash", { group, search }, busy);
  const restore = ({ id, path }) => run(async () => {
    try {
      say(`Restored: ${(await act("page.restore", { id })).path}`);
    } catch (refusal) {
      if (refusal.code !== "target-exists") throw refusal;
      const text = `Something else is at ${path} now, and it stays. The file from the trash can go into a new folder.`;
      if (!await ask({ title: "Its place is taken", text, yes: "Restore into a new folder" })) return;
      const restored = await act("page.restore", { id, beside: true });
      tell("Restored", html`<p>It is here now:</p><${Copy} text=${restored.stored_at} label="Path"/>`);
    }
  });
  const inShare = (row) => row.path.slice(row.stored_at.lastIndexOf("/.trimaran/trash/") + 1);
  return html`<section class="trash" aria-label="On this computer">
    <div class="row"><div class="grow"><h2>On this computer</h2>
        <p class="quiet">What new versions have replaced or dropped stays here for up to 30 days.</p></div>
      ${(search || found?.total > 8) && html`<input type="search" aria-label="Search the trash" placeholder="Search" value=${search}
        onInput=${(event) => setSearch(event.target.value)}/>`}</div>
    ${problem && html`<${Trouble} error=${problem}/>`}${error && html`<${Trouble} error=${error} onClose=${forget}/>`}
    ${found?.total === 0 && html`<p>${search ? "Nothing in the trash has this name." : "The trash is empty."}</p>`}
    ${found?.total > 0 && html`<table class="list"><${Head} why="Why"/><tbody>${found.rows.map((row) => html`<tr key=${row.id}>
      <td title=${row.path}><bdi>${inShare(row)}</bdi></td><td class="wide-only quiet">${reasonOf(row)}</td>
      <td class="wide-only quiet">${time(row.trashed_at)}</td><td class="number quiet">${sized(row.size_bytes)}</td>
      <td class="number"><button class="small" disabled=${busy} aria-label=${`Restore ${inShare(row)}`}
          onClick=${() => restore(row)}>Restore</button>
        <${Menu} label=${`Actions for ${inShare(row)}`}
          items=${[{ text: "Show in folder", onClick: () => show("page.show_trashed", { id: row.id }) }]}/></td></tr>`)}</tbody></table>`}
    ${found?.total > found?.rows.length && html`<p class="quiet">
      These are the newest of ${counted(found.total, "file")}. Search to find the others.</p>`}</section>`;
}

const Head = ({ why }) => html`<thead><tr><th>Name</th><th class="why wide-only">${why}</th><th class="when wide-only">When</th>
  <th class="size number">Size</th><th class="restore"><span class="unseen">Actions</span></th></tr></thead>`;

function Removed({ group }) {
  const [isAll, setAll] = useState(false), [busy, error, run, forget] = useAction();
  const { answer: files, error: problem } = useAnswer("files.deleted", { group: group.name }, busy);
  if (problem) return html`<p class="quiet">The files that were removed from ${group.name} cannot be listed: ${problem.message}</p>`;
  if (!files?.length) return null;
  const restore = ({ name, file_id }) => run(async () => {
    await act("client.restore", { shared: sharedOf({ group: group.name, name }), file_id });
    say(`${name} is in ${group.name} again.`);
  });
  const shown = [...files].reverse().slice(0, isAll ? files.length : REMOVED_MAX);
  return html`<section class="trash" aria-label="Removed from the group">
    <div><h2>Removed from ${group.name}</h2>
      <p class="quiet">An admin can bring a file back with its versions, while a keeper holds it.</p></div>
    ${error && html`<${Trouble} error=${error} onClose=${forget}/>`}
    <table class="list"><${Head} why="By"/><tbody>${shown.map((file) => html`<tr key=${file.file_id}>
      <td title=${file.name}><bdi>${file.name}</bdi></td><td class="wide-only quiet"><bdi>${file.removed_by}</bdi></td>
      <td class="wide-only quiet">${time(file.removed_at)}</td><td class="number quiet">${sized(file.size_bytes)}</td>
      <td class="number">${!file.keepers.length ? html`<span class="quiet">Not kept</span>`
        : isAdmin(group) ? html`<button class="small" disabled=${busy} aria-label=${`Restore ${file.name} for the group`}
            title=${`Kept until ${day(file.kept_until)}`} onClick=${() => restore(file)}>Restore</button>`
        : html`<span class="quiet">Until ${day(file.kept_until)}</span>`}</td></tr>`)}</tbody></table>
    ${shown.length < files.length && html`<div><button onClick=${() => setAll(true)}>Show all ${files.length}</button></div>`}</section>`;
}

/** What stands still in a followed group; `followed` is its document. Shows nothing if all arrives. */
export function Conflicts({ group, followed }) {
  const [isAll, setAll] = useState(false);
  const count = followed?.obstacle_count;
  if (!count) return null;
  const shown = followed.obstacles.slice(0, isAll ? count : CONFLICTS_SHOWN);
  return html`<section class="conflicts" aria-label="Conflicts">
    <div class="row"><h2 class="grow">${counted(count, "file")} on this computer ${count === 1 ? "is" : "are"} not as in the group</h2>
      ${count > CONFLICTS_SHOWN && html`<button class="small" aria-expanded=${isAll} onClick=${() => setAll(!isAll)}>
        ${isAll ? "Show fewer" : "Show more"}</button>`}</div>
    <ul>${shown.map((each) => html`<${Conflict} key=${`${each.path}/${each.remedy}`} group=${group.name} ...${each}/>`)}
      ${isAll && count > shown.length && html`<li>and ${counted(count - shown.length, "other")}</li>`}</ul></section>`;
}

function Conflict({ group, name, path, why, remedy, is_here }) {
  const [busy, error, run, forget] = useAction(), [isDone, setDone] = useState(false), shared = sharedOf({ group, name });
  useEffect(() => { // the row goes when the follower has looked again; if it stays, the buttons must work again
    const timer = isDone && setTimeout(() => setDone(false), 15_000);
    return () => clearTimeout(timer);
  }, [isDone]);
  const end = async (action, what, words) => {
    if (!await run(() => act(action, what))) return;
    setDone(true);
    say(words);
  };
  const settle = (keep, words) => end("page.settle", { group, name, path, keep }, words);
  const replace = () => run(() => act("page.get_instead", { shared })); // the download asks, and names the files
  const button = (text, onClick) => html`<button class="small" disabled=${busy || isDone} aria-label=${`${text}: ${path}`}
    onClick=${onClick}>${text}</button>`;
  return html`<li class="row"><span class="grow"><strong><bdi>${path}</bdi></strong>: ${
      remedy === "choose" ? "changed here and in the group. The one that loses goes to the trash." : withCommands(why)}</span>
    <span class="buttons">${remedy === "choose" && html`
      ${button("Keep mine", () => settle("mine", `Your ${lastPart(path)} stays. The group's is in the trash.`))}
      ${button("Take the group's", () => settle("group", `Your ${lastPart(path)} is in the trash.`))}`}
    ${remedy === "replace" && button("Take the group's", replace)}
    ${remedy === "resume" && button("Continue", () => end("transfers.resume", { shared }, `Getting ${name}…`))}
    ${is_here && button("Show in folder", () => showInFolder(group, name, path.split("/").slice(1).join("/")))}</span>
    ${error && html`<${Trouble} error=${error} onClose=${forget}/>`}</li>`;
}
