// The secrets of a group: invites, access keys and guest links.

import { html, useState } from "/preact.js";
import { act, hinting } from "/peer.js";
import { useAnswer } from "/answers.js";
import { List, agree, marked, useActs } from "/lists.js";
import { sharedOf } from "/place.js";
import { Copy, Dialog, ask, counted, isAdmin, named, quoted, say, showDialog, sized, time, withCommands } from "/parts.js";

const DAY_SECONDS = 86_400;
const LINK_TIMES = [[7 * DAY_SECONDS, "A week"], [DAY_SECONDS, "A day"], [3600, "An hour"], [30 * DAY_SECONDS, "30 days"]];

const Choice = ({ name, label, options }) => html`<label>${label}<select name=${name}>
  ${options.map(([value, text]) => html`<option value=${value}>${text}</option>`)}</select></label>`;
const Warning = ({ text }) => text && html`<p class="note waiting" role="alert"><span>${withCommands(text)}</span></p>`;

/** A dialog that makes a secret from a form, and then shows it. `make` gets the form's values, and `shown` its result. */
export function MakeSecret({ title, yes, make, shown, onClose, children }) {
  const [run, outcome, busy] = useActs(), [made, setMade] = useState(null);
  const send = (event) => {
    event.preventDefault();
    const values = Object.fromEntries(new FormData(event.target));
    run(async () => setMade(await make(values)));
  };
  return html`<${Dialog} title=${title} onClose=${onClose}>${made
    ? html`${shown(made)}<${Warning} text=${made.warning}/><div class="buttons"><button onClick=${() => onClose()}>Done</button></div>`
    : html`<form onSubmit=${send}>${children}${outcome}
      <div class="buttons"><button class="main" disabled=${busy}>${yes}</button></div></form>`}<//>`;
}

export function Invite({ group, onClose }) {
  const title = `Invite people to ${group.name}`;
  const open = useAnswer(isAdmin(group) && "invites.list", { group: group.name }, group.changes).answer?.length;
  if (!isAdmin(group)) {
    const admins = group.members.filter(isAdmin).map((member) => member.user);
    return html`<${Dialog} title=${title} onClose=${onClose}>
      <p>Only the owner and admins make links. Ask ${named(admins, "or") || group.owner} for one, and pass it on.</p><//>`;
  }
  const make = ({ role, seconds }) =>
    act("invites.create", { group: group.name, read_only: role === "reader", valid_seconds: Number(seconds) });
  const shown = (made) => html`<p>Send this link to one person. It is shown only now.</p><${Copy} text=${made.link} label="Link"/>
    <p class="quiet">It makes one ${made.read_only ? "reader" : "member"}, until ${time(made.expires_at)}. ${made.makes_accounts
      ? html`They install Trimaran, type <code>trimaran ui</code>, and paste it there.`
      : "It works only for people who have an account here. New people need a link from the tracker's owner first."}</p>`;
  return html`<${MakeSecret} title=${title} yes="Make a link" make=${make} shown=${shown} onClose=${onClose}>
    <div class="fields">
      <${Choice} name="role" label="Role" options=${[["member", "Member: shares files"], ["reader", "Reader: only downloads"]]}/>
      <${Choice} name="seconds" label="Works for" options=${LINK_TIMES}/></div>
    <p class="quiet">A link lets one person in. ${open > 0
      && `${counted(open, "link is", "links are")} open already. You can revoke links under People.`}</p><//>`;
}

export function Links({ group: { name: group, changes } }) {
  const [run, outcome] = useActs(), { answer, error } = useAnswer("invites.list", { group }, changes);
  const revoke = (invite_id) => run(async () => {
    const { invites_revoked } = await act("invites.revoke", { group, invite_id });
    say(`Revoked ${counted(invites_revoked, "invite")}.`);
  });
  const rows = answer?.map((link) => ({
    key: link.id, label: `link ${link.id}`,
    cells: [`${link.read_only ? "Reader" : "Member"}${link.ask ? " on request" : ""}, by ${link.made_by}`, time(link.expires_at),
      `${link.used} of ${link.uses}`],
    items: [{ text: "Revoke", danger: true, onClick: () => revoke(link.id) },
      answer.length > 1 && { text: `Revoke all ${answer.length} links`, danger: true, onClick: () => revoke("all") }],
  }));
  return html`<${List} title="Invites" columns=${["Invite", "Until", "Used"]} rows=${rows} error=${error} outcome=${outcome}
    empty="No link is open."/>`;
}

function NewKey({ group, onClose }) {
  const make = ({ name, may, seconds }) =>
    act("keys.create", { group, name: name.trim(), write: may === "write", valid_seconds: Number(seconds) || null })
      .catch(hinting({ conflict: "Choose another name, or revoke that key first." }));
  const shown = (made) => html`<p>This key is shown only now.
      Each person who has it can read${made.write && " and change"} the files of ${group}.</p>
    <${Copy} text=${made.key} label="Key"/>
    <p>Put it into the variable <code>TRIMARAN_KEY</code> on any computer, and type there:${" "}
      <code>trimaran ls ${quoted(group)}</code></p>
    <p class="quiet">It ends when you are no longer an admin, change your password, or remove one of your computers.</p>`;
  return html`<${MakeSecret} title=${`New access key to ${group}`} yes="Make the key" make=${make} shown=${shown} onClose=${onClose}>
    <label>Name<input name="name" required autofocus maxlength="32" autocomplete="off" placeholder="servers"/></label>
    <div class="fields"><${Choice} name="may" label="It may" options=${[["read", "Read"], ["write", "Read and write"]]}/>
      <${Choice} name="seconds" label="It expires"
        options=${[[0, "Never"], [DAY_SECONDS, "In a day"], [30 * DAY_SECONDS, "In 30 days"],
          [365 * DAY_SECONDS, "In a year"]]}/></div><//>`;
}

export function Keys({ group: { name: group, changes } }) {
  const [run, outcome] = useActs(), [isMaking, setMaking] = useState(false);
  const { answer, error } = useAnswer("keys.list", { group }, changes);
  const revoke = async (name) => {
    const running = (await act("keys.list", { group })).find((key) => key.name === name)?.running; // the list may be a minute old
    const text = [running ? html`<strong>This cuts off ${counted(running, "computer")}.</strong>` : "No computer runs with it now.",
      "What was downloaded with it stays."];
    if (!await agree({ title: `Revoke the key ${name}?`, yes: "Revoke", text })) return;
    await act("keys.revoke", { group, name });
    say(`The key ${name} no longer works.`);
  };
  const rows = answer?.map((key) => ({
    key: key.name, label: `key ${key.name}`, items: [{ text: "Revoke", danger: true, onClick: () => run(() => revoke(key.name)) }],
    cells: [key.name, key.is_expired ? marked("Expired") : `${key.write ? "Writes" : "Reads"}, ${key.running} running`,
      `By ${key.made_by}${key.expires_at ? `, until ${time(key.expires_at)}` : ""}`],
  }));
  return html`<${List} title="Access keys" columns=${["Name", "Use", "Made"]} rows=${rows} error=${error} outcome=${outcome}
      button=${html`<button onClick=${() => setMaking(true)}>New key</button>`}
      empty="With a key, servers and scripts get files without an account.">
    ${isMaking && html`<${NewKey} group=${group} onClose=${() => setMaking(false)}/>`}<//>`;
}

export function makeGuestLink(file) {
  const make = ({ seconds }) => act("page.guest_link", { shared: sharedOf(file), valid_seconds: Number(seconds) })
    .catch(hinting({ "not-shared-here": "Get all of its current version first.",
      "guest-links-off": "The owner can allow them under People." }));
  const shown = (made) => html`<${Copy} text=${made.url} label="Link"/>
    <p>Anybody with this link can fetch <bdi>${made.name}</bdi> until ${time(made.expires_at)}. You can end it under People.</p>
    <${Warning} text=${!made.encrypted && "It is not encrypted on the way: others on the network can read the link and the file."}/>`;
  return showDialog((close) => html`<${MakeSecret} title=${`Guest link to ${file.name}`} yes="Make the link" make=${make} shown=${shown}
      onClose=${close}>
    <p>Anybody with the link can fetch ${file.kind === "folder" ? "all files of this folder as they are" : "this file as it is"} now,
      ${" "}without an account. They learn the address of this computer.</p>
    <p class="quiet">This computer sends it. So Trimaran must run here, and guests must reach it: often only those in your network do.</p>
    <${Choice} name="seconds" label="Works for" options=${LINK_TIMES}/><//>`);
}

export function GuestLinks({ group: { name: group, role, owner, changes, public_links: isAllowed } }) {
  const [run, outcome] = useActs(), { answer, error } = useAnswer("links.list", {}, changes);
  const isKnown = isAllowed !== undefined; // not while no tracker answers
  const change = async () => {
    const agreed = await (isAllowed
      ? agree({ title: "Forbid guest links?", yes: "Forbid", text: [`The guest links of all members to ${group} end for good.`] })
      : ask({ title: "Allow guest links?", yes: "Allow", text: `Every member can then give files of ${group} to people outside it.` }));
    if (agreed) await act("groups.config", { group, changes: { public_links: !isAllowed } });
  };
  const rows = isKnown ? answer?.filter((link) => link.group === group).map((link) => ({
    key: link.id, label: `guest link to ${link.name}`,
    cells: [link.name, link.reason ? marked(link.reason) : time(link.expires_at), sized(link.fetched_bytes)],
    items: [{ text: "Copy the link", onClick: () => run(() => navigator.clipboard.writeText(link.url).then(() => say("Copied."))) },
      { text: "End", danger: true, onClick: () => run(() => act("links.revoke", { link: link.id })) }],
  })) : undefined;
  const button = isKnown && role === "owner"
    && html`<button onClick=${() => run(change)}>${isAllowed ? "Forbid" : "Allow"} guest links</button>`;
  return html`<${List} title="Guest links" columns=${["File", "Until", "Fetched"]} rows=${rows} error=${error} button=${button}
    outcome=${outcome}
    empty=${isAllowed ? "Members may give files to people outside the group, by a file's menu. This computer has no such link."
      : `Members cannot give files to people outside the group, unless ${role === "owner" ? "you allow" : `${owner} allows`} it.`}/>`;
}
