// The tab People of a group, and in it the requests and the members. Both are in the group's document.

import { html, useState } from "/preact.js";
import { act } from "/peer.js";
import { GroupComputers } from "/keepers.js";
import { GuestLinks, Keys, Links } from "/links.js";
import { List, agree, endsWords, unawareWords, useActs } from "/lists.js";
import { NAMES_SHOWN, ask, canWrite, counted, day, isAdmin, say } from "/parts.js";

const RANKS = { reader: 0, member: 1, admin: 2, owner: 3 };
const ROLES = { reader: "Reader", member: "Member", admin: "Admin", owner: "Owner" };

export function People({ group, me }) {
  return html`<div class="people" role="region" aria-label="People">
    <${Requests} group=${group}/><${Members} group=${group} me=${me}/><${GroupComputers} group=${group} me=${me}/>
    ${isAdmin(group) && html`<${Links} group=${group}/><${Keys} group=${group}/>`}
    ${canWrite(group) && html`<${GuestLinks} group=${group}/>`}</div>`;
}

function Requests({ group }) {
  const [run, outcome, busy] = useActs(), [filter, setFilter] = useState(""), { name, requests } = group;
  const found = requests.filter((each) => each.user.toLowerCase().includes(filter.toLowerCase()));
  const answer = (verb, fields) => run(() => act(verb, { group: name, ...fields }));
  const question = { title: "Refuse all requests?", yes: "Refuse all", text: ["They can ask again after a day."] };
  const refuseAll = () => run(async () => await agree(question) && act("members.reject_all", { group: name }));
  if (!requests.length && !outcome) return null;
  return html`<section class="people-list" aria-label="Requests to join">${outcome}
    ${(filter || requests.length > NAMES_SHOWN) && html`<div class="row">
      <h2 class="grow">${counted(requests.length, "request")} to join</h2>
      <input type="search" placeholder="Filter" aria-label="Filter requests"
        value=${filter} onInput=${(event) => setFilter(event.target.value)}/>
      <button onClick=${refuseAll}>Refuse all</button></div>`}
    ${found.slice(0, NAMES_SHOWN).map(({ user, role }) => html`<div class="note" key=${user}>
      <span class="grow"><strong>${user}</strong> asks to join${role === "reader" && " as a reader"}.</span>
      <button class="main" disabled=${busy} aria-label=${`Let ${user} in`} onClick=${() => answer("members.accept", { user, role })}>Let in</button>
      <button disabled=${busy} aria-label=${`Refuse ${user}`} onClick=${() => answer("members.remove", { user })}>Refuse</button>
    </div>`)}</section>`;
}

/** The acts on members. Each asks first if it ends something, and returns the sentences that say what has happened. */
function memberActs({ name: group, role, members }) {
  const foresee = (kind, whom = "") => act("groups.consequences", { group, act: kind, whom });
  const raise = (newRole, words) => async (user) => {
    await act("members.role", { group, user, role: newRole });
    say(`${user} is ${words} of ${group}.`);
  };
  const lower = (newRole, words, text) => async (user) => {
    const ending = await foresee(newRole, user);
    if (!await agree({ title: `Make ${user} ${words}?`, yes: "Change the role", text, ending })) return null;
    await act("members.role", { group, user, role: newRole });
    return [`${user} is ${words} of ${group}.`, endsWords("This has ended", ending)];
  };
  return {
    promote: raise("admin", "an admin"),
    letWrite: raise("member", "a member"),
    demote: lower("member", "a member", ["A member shares files, and lets nobody in."]),
    makeReader: lower("reader", "a reader",
      ["A reader downloads, and changes nothing. A reader's copies do not count."]),
    async transfer(user) {
      const text = [`You become an admin. Only ${user} can give it back.`];
      if (await agree({ title: `Make ${user} the owner of ${group}?`, yes: "Hand over", text })) {
        await raise("owner", "the owner")(user);
      }
    },
    async remove(user, tell) {
      const ending = await foresee("kick", user);
      const text = [`${user} gets no more files, and keeps those that have arrived. The group loses the copies on ${user}'s computers.`];
      if (!await agree({ title: `Remove ${user} from ${group}?`, yes: "Remove", text, ending })) return null;
      const { invites_revoked: links } = await act("members.remove", { group, user });
      const said = [`${user} is no longer a member of ${group}.`, endsWords("This has ended", { ...ending, links })];
      tell(said); // the next answer takes some seconds
      return [...said, unawareWords(await act("members.unaware_peers", { group, user }).catch(() => null), user)];
    },
    async leave() {
      const ending = await foresee("leave");
      const text = [members.length === 1 ? "You are its last member, so the group is deleted." : "Only an admin can let you in again.",
        role === "owner" && members.length > 1
          && "The admin of longest standing becomes the owner. Without admins, the first member does.",
        "The files on your computers stay."];
      if (!await agree({ title: `Leave ${group}?`, yes: "Leave", text, ending })) return;
      await act("groups.leave", { group });
      say(`You left ${group}.`);
    },
    async deleteGroup() {
      const text = ["It ends for all members, with its list of files and their history. Downloaded copies stay. This cannot be undone."];
      const field = { label: `Type ${group} to delete it` };
      const typed = await agree({ title: `Delete ${group}?`, yes: "Delete the group", text, ending: await foresee("delete"), field });
      if (typed === false) return null;
      if (typed !== group) return ["That is not the name of the group. Nothing was deleted."];
      await act("groups.delete", { group });
      return say(`The group ${group} is deleted.`);
    },
  };
}

function Members({ group, me }) {
  const [run, outcome] = useActs(), can = memberActs(group), isOwner = group.role === "owner";
  const itemsOf = ({ user, role }) => {
    const item = (text, work, danger) => ({ text, danger, onClick: () => run((tell) => work(user, tell)) });
    if (user === me) {
      return [role === "admin" && item("Step down to member", can.demote), item("Leave the group", can.leave, true),
        isOwner && item("Delete the group", can.deleteGroup, true)];
    }
    return isAdmin(group) && RANKS[role] < RANKS[group.role] && [
      isOwner && role === "member" && item("Make admin", can.promote),
      role !== "member" && item("Make member", role === "admin" ? can.demote : can.letWrite),
      role === "member" && item("Make reader", can.makeReader),
      isOwner && role !== "reader" && item("Hand over ownership", can.transfer),
      item("Remove from the group", can.remove, true)];
  };
  const rows = group.members.toSorted((one, other) => (other.user === me) - (one.user === me) || RANKS[other.role] - RANKS[one.role])
    .map((each) => ({ key: each.user, label: each.user, items: itemsOf(each),
      cells: [each.user === me ? `${me} (you)` : each.user, ROLES[each.role], day(each.since)] }));
  return html`<${List} title="Members" columns=${["Name", "Role", "Since"]} rows=${rows} outcome=${outcome}
    empty="The members are shown when a tracker answers.">${group.editors && html`<${Editors} group=${group} run=${run}/>`}<//>`;
}

/** Who may replace a file, and the owner's button that changes it. */
function Editors({ group: { name: group, role, editors }, run }) {
  const isOpen = editors === "all";
  const text = "Every member can then share a new version of any file, and restore an old one. Earlier versions stay in the list.";
  const change = async () => (isOpen || await ask({ title: "Let all members replace files?", yes: "Let them", text }))
    && act("groups.config", { group, changes: { editors: isOpen ? "sharers" : "all" } });
  return html`<div class="row"><p class="grow quiet">${isOpen ? "Every member may replace every file with a new version."
      : "Only admins, and the member who shared a file first, may replace it with a new version."}</p>
    ${role === "owner" && html`<button onClick=${() => run(change)}>
      ${isOpen ? "Let members replace only their own" : "Let all members replace files"}</button>`}</div>`;
}
