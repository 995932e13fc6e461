// The computers of a group: its keepers and followers, and whether it can lose one.

import { html, useState } from "/preact.js";
import { act } from "/peer.js";
import { useAnswer } from "/answers.js";
import { List, agree, marked, useActs } from "/lists.js";
import { Chooser } from "/sharing.js";
import { Dialog, Icon, Trouble, ask, canWrite, counted, isAdmin, say, time, withCommands } from "/parts.js";

const nameOf = (computer) => `${computer.user}/${computer.computer}`;

async function acceptKeeper(group, name, keeper = name) {
  const text = ["Accept only a computer that you trust to hold what it says. Other keepers may delete surplus copies on its word."];
  if (await ask({ title: `Let ${name} keep ${group}?`, yes: "Accept", text })) await act("replicas.approve", { group, device: keeper });
}

/** End a keeper of the group; without `keeper`, this computer. */
async function endKeeper(group, keeper) {
  const ending = await act("groups.consequences", { group, act: "unkeep", whom: keeper?.peer_id ?? "" });
  const name = keeper ? nameOf(keeper) : "This computer", text = ["Its files stay on its disk. Other keepers fetch what they lack."];
  if (!await agree({ title: keeper ? `End the keeper ${name}?` : `Stop keeping ${group}?`, yes: "Stop keeping", text, ending })) return;
  await act("replicas.remove", { group, device: keeper?.peer_id ?? null });
  say(`${name} does not keep ${group} any more.`);
}

function Keep({ group, onClose }) {
  const [run, outcome, busy] = useActs(), [folder, setFolder] = useState(""), [isChoosing, setChoosing] = useState(false);
  const keep = (event) => {
    event.preventDefault();
    run(async () => {
      const kept = await act("replicas.add", { group: group.name, folder: folder.trim() || null });
      onClose();
      say(`${group.name} is kept in ${kept.folder}.`);
    });
  };
  return html`<${Dialog} title=${`Keep ${group.name} on this computer`} onClose=${onClose}><form onSubmit=${keep}>
    <p>A keeper holds the group's files with their history. Choose a computer that is usually on, with Trimaran running.
      ${!isAdmin(group) && " It counts when an admin has accepted it."}</p>
    <div class="row keep-folder"><label class="grow">A new or empty folder<input autocomplete="off" value=${folder}
        placeholder=${`~/Trimaran/${group.name}-kept`} onInput=${(event) => setFolder(event.target.value)}/></label>
      <button type="button" onClick=${() => setChoosing(true)}>Choose…</button></div>${outcome}
    <div class="buttons"><button type="button" onClick=${() => onClose()}>Cancel</button>
      <button class="main" disabled=${busy}>Start keeping</button></div></form><//>
    ${isChoosing && html`<${Chooser} title="Where to keep the files" text="They get a new folder inside the one that you choose."
      verb="Keep in" onChosen=${({ path }) => setFolder(`${path}/${group.name}-kept`)} onClose=${() => setChoosing(false)}/>`}`;
}

function keeperState({ accepted, off_since, counts, full }) {
  if (!accepted) return marked("Waits for an admin");
  if (off_since) return marked(`Off since ${time(off_since)}`);
  return !counts ? marked("In quarantine") : full ? marked("Full") : "On";
}

const followerState = ({ off_since, standing, why }) =>
  (off_since ? `Off since ${time(off_since)}` : standing === "failed" ? marked(`Failed: ${why}`) : "On");

export function GroupComputers({ group, me }) {
  const [run, outcome] = useActs(), [isKeeping, setKeeping] = useState(false), { name, changes, newest } = group;
  const { answer, error } = useAnswer("replicas.list", { group: name }, changes);
  // The trackers list followers only for a file, and at most 100: first those that need attention.
  const rollout = useAnswer(newest && "client.rollout", { shared: `${name}/${newest}` }, changes).answer;
  const kept = useAnswer("replicas.local", {}, changes).answer, own = kept?.find((each) => each.group === name);
  const followers = new Map((rollout?.followers || []).map((each) => [each.peer_id, each]));
  const unlisted = rollout ? rollout.done + rollout.fetching + rollout.failed + rollout.off + rollout.unwanted - followers.size : 0;
  const keepers = answer?.keepers.map((each) => ({
    key: each.peer_id, cells: [nameOf(each), keeperState(each), followers.delete(each.peer_id) ? "Keeper, follower" : "Keeper"],
    items: [isAdmin(group) && !each.accepted
      && { text: "Accept", onClick: () => run(() => acceptKeeper(name, nameOf(each), each.peer_id)) },
      (isAdmin(group) || each.user === me) && { text: "End this keeper", danger: true, onClick: () => run(() => endKeeper(name, each)) }],
  }));
  const rows = keepers?.concat([...followers.values()].map((each) => (
    { key: each.peer_id, cells: [nameOf(each), followerState(each), "Follower"] })));
  const button = own ? html`<button onClick=${() => run(() => endKeeper(name))}>Stop keeping here</button>`
    : kept && canWrite(group) && html`<button onClick=${() => setKeeping(true)}>Keep on this computer</button>`;
  return html`<${List} title="Computers" columns=${["Name", "State", "Task"]} rows=${rows} error=${error} button=${button}
      outcome=${outcome} empty=${newest ? "No computer keeps or follows this group." : "No computer keeps this group."}>
    ${unlisted > 0 && html`<p class="quiet">${counted(unlisted, "more follower")} ${unlisted === 1 ? "is" : "are"} not listed.</p>`}
    ${own && html`<p class="quiet path">This computer keeps ${counted(own.files, "file")} in ${own.folder}</p>`}
    ${own?.reason && html`<p class="state waiting">This keeper does not work now:${" "}
      ${own.reason.startsWith("waiting for an admin's approval") ? "an admin must accept it in this list." : withCommands(own.reason)}</p>`}
    ${isKeeping && html`<${Keep} group=${group} onClose=${() => setKeeping(false)}/>`}<//>`;
}

/** Whether the group can lose a computer. As in `status`, readers and keys see nothing: they can do nothing for it. */
export function SafetyLine({ group }) {
  const { name, changes } = group, isShown = canWrite(group);
  const { answer: safety, error } = useAnswer(isShown && "replicas.redundancy", { group: name }, changes);
  const kept = useAnswer(safety?.needs_keeper && "replicas.local", {}, changes).answer;
  const [run, outcome] = useActs(), [shown, show] = useState("");
  if (!isShown) return null;
  const isSafe = safety?.can_lose_computer, waiting = safety?.needs_keeper && safety.waiting_keepers[0];
  const text = error ? `Nobody can tell now whether ${name} can lose a computer.`
    : !safety ? "" : isSafe ? safety.sentence : `${name} cannot lose a computer: ${safety.reason}.`;
  const step = waiting && isAdmin(group)
    ? html`<button class="small" onClick=${() => run(() => acceptKeeper(name, waiting))}>Accept ${waiting}</button>`
    : kept && !kept.some((each) => each.group === name)
      && html`<button class="small" onClick=${() => show("keep")}>Keep on this computer</button>`;
  return html`<div class=${`safety ${text && !isSafe ? "marked" : ""}`} role="group" aria-label="Safety">
      ${text && html`<${Icon} name=${isSafe ? "done" : "warning"}/>`}<span class="words" role="status" title=${text}>${text}</span>${step}
      ${text && !isSafe && html`<button class="small" onClick=${() => show("cure")}>What to do</button>`}</div>${outcome}
    ${shown === "keep" && html`<${Keep} group=${group} onClose=${() => show("")}/>`}
    ${shown === "cure" && html`<${Dialog} title=${`Can ${name} lose a computer?`} onClose=${() => show("")}>
      ${error ? html`<${Trouble} error=${error}/>` : safety && html`<p>${waiting ? text : withCommands(safety.sentence)}</p>`}
      ${safety?.needs_keeper && html`<p>${waiting ? `An admin can accept ${waiting} under People, in the list of computers.`
        : "The page on that computer can do it, too: choose “Keep on this computer” there."}</p>`}<//>`}`;
}
