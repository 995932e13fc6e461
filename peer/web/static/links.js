// Dialogs and lists for the credentials that give access to a group: invites, access keys and public links.
//
// The trackers store only a hash of an invite or key, so it can be shown only once. `group.changes` is a
// counter that triggers a refetch.

import { html, useState } from "/preact.js";
import { callAction, withHints } from "/api.js";
import { CopyField, Dialog, highlightCommands, showDialog, showPrompt, showToast } from "/components.js";
import { formatList, formatSize, formatTime, pluralize, shellQuote } from "/format.js";
import { List, confirmAction, useActionWithOutcome, warningText } from "/lists.js";
import { LocalOnlyNote, NetworkSwitch } from "/network.js";
import { useQuery } from "/queries.js";
import { isAdmin } from "/roles.js";
import { shareRef } from "/routes.js";

const DAY_SECONDS = 86_400;
const LIFETIMES = [
  [7 * DAY_SECONDS, "A week"],
  [DAY_SECONDS, "A day"],
  [3600, "An hour"],
  [30 * DAY_SECONDS, "30 days"],
];

const Select = ({ name, label, options }) => html`<label>${label}<select name=${name}>
  ${options.map(([value, text]) => html`<option value=${value}>${text}</option>`)}</select></label>`;

const Warning = ({ text }) =>
  text && html`<p class="note waiting" role="alert"><span>${highlightCommands(text)}</span></p>`;

/**
 * A dialog that creates a secret from the form in `children`, and then displays it. `create` receives the
 * form's values, `renderResult` receives the result of `create`, and `yes` labels the submit button. `noun` is
 * "invite", "key" or "link".
 */
export function SecretDialog({ title, noun, yes, create, renderResult, onClose, children }) {
  const [run, outcome, busy] = useActionWithOutcome();
  const [created, setCreated] = useState(null);
  const [isSwitching, setSwitching] = useState(false);
  const isForTracker = noun !== "link";
  // The `warning` of an invite or a key says that it works only locally, with a remedy for the terminal.
  const isLocal = created?.is_local || created?.warning;
  const submit = (event) => {
    event.preventDefault();
    const values = Object.fromEntries(new FormData(event.target));
    run(async () => setCreated(await create(values)));
  };
  return html`<${Dialog} title=${title} onClose=${onClose}>${
    created
      ? html`${renderResult(created)}
      ${isLocal && html`<${LocalOnlyNote} noun=${noun} isForTracker=${isForTracker} onBack=${() => setCreated(null)}/>`}
      <div class="buttons"><button onClick=${() => onClose()}>Done</button></div>`
      : html`<form onSubmit=${submit}>${children}<${NetworkSwitch} isForTracker=${isForTracker} onBusy=${setSwitching}/>${outcome}
      <div class="buttons"><button class="main" disabled=${busy || isSwitching}>${yes}</button></div></form>`
  }<//>`;
}

/** The dialog that creates an invite. Users who are not admins are told whom to ask. */
export function InviteDialog({ group, onClose }) {
  const title = `Invite people to ${group.name}`;
  const activeCount = useQuery(isAdmin(group) && "invites.list", { group: group.name }, group.changes).data
    ?.length;
  if (!isAdmin(group)) {
    const admins = group.members.filter(isAdmin).map((member) => member.user);
    return html`<${Dialog} title=${title} onClose=${onClose}>
      <p>Only the owner and admins can create invites. Ask ${formatList(admins, "or") || group.owner} for one.</p><//>`;
  }
  const create = ({ role, seconds }) =>
    callAction("invites.create", {
      group: group.name,
      read_only: role === "reader",
      valid_seconds: Number(seconds),
    });
  const renderResult = (created) => {
    return html`<p>Send this link to one person. It is shown only once.</p><${CopyField} text=${created.link} label="Link"/>
    <p class="quiet">It adds one ${created.read_only ? "reader" : "member"} and expires on ${formatTime(created.expires_at)}. ${
      created.makes_accounts
        ? html`They install Trimaran, run <code>trimaran ui</code>, and paste it there. Tell them where you got Trimaran, because a download with the same name may be someone else's.`
        : "It works only for people who already have an account in your team. Others first need an invite from the person who runs the tracker."
    }</p>`;
  };
  return html`<${SecretDialog} title=${title} noun="invite" yes="Create invite" create=${create} renderResult=${renderResult} onClose=${onClose}>
    <div class="fields">
      <${Select} name="role" label="Role" options=${[["member", "Member: edits files"], ["reader", "Reader: only downloads"]]}/>
      <${Select} name="seconds" label="Valid for" options=${LIFETIMES}/></div>
    <p class="quiet">Each invite admits one person. ${
      activeCount > 0 &&
      `${pluralize(activeCount, "invite is", "invites are")} already active. You can revoke invites under People.`
    }</p><//>`;
}

export function Invites({ group: { name: group, changes } }) {
  const [run, outcome] = useActionWithOutcome();
  const { data: invites, error } = useQuery("invites.list", { group }, changes);
  const revoke = (invite_id) =>
    run(async () => {
      const { invites_revoked } = await callAction("invites.revoke", { group, invite_id });
      showToast(`Revoked ${pluralize(invites_revoked, "invite")}.`);
    });
  const rows = invites?.map((link) => ({
    key: link.id,
    label: `link ${link.id}`,
    cells: [
      `${link.read_only ? "Reader" : "Member"}${link.ask ? " on request" : ""}, by ${link.made_by}`,
      formatTime(link.expires_at),
      `${link.used} of ${link.uses}`,
    ],
    items: [
      { text: "Revoke", danger: true, onClick: () => revoke(link.id) },
      invites.length > 1 && {
        text: `Revoke all ${invites.length} invites`,
        danger: true,
        onClick: () => revoke("all"),
      },
    ],
  }));
  return html`<${List} title="Invites" columns=${["Invite", "Expires", "Used"]} rows=${rows} error=${error} outcome=${outcome}
    empty="No active invites."/>`;
}

function NewKeyDialog({ group, onClose }) {
  const create = ({ name, access, seconds }) =>
    callAction("keys.create", {
      group,
      name: name.trim(),
      write: access === "write",
      valid_seconds: Number(seconds) || null,
    }).catch(withHints({ conflict: "Choose another name, or revoke that key first." }));
  const renderResult = (created) => html`<p>This key is shown only once.
      ${" "}Anyone who has it can read${created.write && " and change"} the files of ${group}.</p>
    <${CopyField} text=${created.key} label="Key"/>
    <p>Set it as the environment variable <code>TRIMARAN_KEY</code> on any device, and run:${" "}
      <code>trimaran ls ${shellQuote(group)}</code></p>
    <p class="quiet">The key is revoked if you stop being an admin, change your password,
      ${" "}or declare one of your devices lost.</p>`;
  return html`<${SecretDialog} title=${`New access key to ${group}`} noun="key" yes="Create key" create=${create} renderResult=${renderResult} onClose=${onClose}>
    <label>Name<input name="name" required autofocus maxlength="32" autocomplete="off" placeholder="servers"/></label>
    <div class="fields"><${Select} name="access" label="Permissions" options=${[["read", "Read"], ["write", "Read and write"]]}/>
      <${Select} name="seconds" label="Expires"
        options=${[
          [0, "Never"],
          [DAY_SECONDS, "In a day"],
          [30 * DAY_SECONDS, "In 30 days"],
          [365 * DAY_SECONDS, "In a year"],
        ]}/></div><//>`;
}

export function AccessKeys({ group: { name: group, changes } }) {
  const [run, outcome] = useActionWithOutcome();
  const [isCreating, setCreating] = useState(false);
  const { data: keys, error } = useQuery("keys.list", { group }, changes);
  const revoke = async (name) => {
    // The displayed list can be a minute old, so fetch the current count.
    const running = (await callAction("keys.list", { group })).find((key) => key.name === name)?.running;
    const text = [
      running
        ? html`<strong>This disconnects ${pluralize(running, "device")}.</strong>`
        : "No device is using this key.",
      "Files that were downloaded with it are not deleted.",
    ];
    if (!(await confirmAction({ title: `Revoke the key ${name}?`, yes: "Revoke", text }))) {
      return;
    }
    await callAction("keys.revoke", { group, name });
    showToast(`Revoked the key ${name}.`);
  };
  const rows = keys?.map((key) => ({
    key: key.name,
    label: `key ${key.name}`,
    items: [{ text: "Revoke", danger: true, onClick: () => run(() => revoke(key.name)) }],
    cells: [
      key.name,
      key.is_expired
        ? warningText("Expired")
        : `${key.write ? "Read and write" : "Read"}, ${key.running} running`,
      `By ${key.made_by}${key.expires_at ? `, until ${formatTime(key.expires_at)}` : ""}`,
    ],
  }));
  return html`<${List} title="Access keys" columns=${["Name", "Access", "Created"]} rows=${rows} error=${error} outcome=${outcome}
      button=${html`<button onClick=${() => setCreating(true)}>New key</button>`}
      empty="An access key lets servers and scripts download files without an account.">
    ${isCreating && html`<${NewKeyDialog} group=${group} onClose=${() => setCreating(false)}/>`}<//>`;
}

const confirmEnablingLinks = (group) =>
  showPrompt({
    title: "Enable public links?",
    yes: "Enable",
    text: `Every member can then share files of ${group} with people outside it.`,
    work: () => callAction("groups.config", { group, changes: { public_links: true } }),
  });

/** Show the dialog that creates a public link. If the group has disabled them, its owner is offered to enable them, and others are told whom to ask. */
export async function createPublicLink(group, file, entry) {
  if (!group.public_links && group.role !== "owner") {
    return showDialog(
      (close) => html`<${Dialog} title="Public links are disabled" onClose=${close}>
        <p>Ask ${group.owner} to enable them, under Links in ${group.name}.</p><//>`,
    );
  }
  if (!group.public_links && !(await confirmEnablingLinks(group.name))) {
    return;
  }
  const shared = entry ? `${shareRef(file)}/${entry.path}` : shareRef(file);
  const name = shared.split("/").pop();
  const create = ({ seconds }) =>
    callAction("ui.public_link", { shared, valid_seconds: Number(seconds) }).catch(
      withHints({
        "not-shared-here": "Download the complete current version first.",
        "public-links-off": "The owner can enable them under Links.",
      }),
    );
  const renderResult = (created) => html`<${CopyField} text=${created.url} label="Link"/>
    <p>Anyone ${created.is_local ? "in your network " : ""}with this link can download <bdi>${name}</bdi> until ${formatTime(created.expires_at)}. You can revoke it under Links.</p>
    <p>They get it as it is now, without your later changes.</p>
    <${Warning} text=${created.warnings.join(" ")}/>
    <${Warning} text=${!created.is_kept && "This device could not keep a copy, so the link stops working if it is changed."}/>
    <${Warning} text=${!created.encrypted && "The connection is not encrypted: others on the network can read the link and the file."}/>`;
  return showDialog((close) => {
    return html`<${SecretDialog} title=${`Public link to ${name}`} noun="link" yes="Create link" create=${create} renderResult=${renderResult}
      onClose=${close}>
    <p>Anyone with the link can download the current version of this ${(entry ?? file).kind}
      ${" "}without an account. The link reveals this device's address.</p>
    <p class="quiet">This device serves the link, so it must stay online.</p>
    <${Select} name="seconds" label="Valid for" options=${LIFETIMES}/><//>`;
  });
}

/** This device's public links to the group's files, and the owner's switch for public links. */
export function PublicLinks({ group: { name: group, role, owner, changes, public_links: isAllowed } }) {
  const [run, outcome] = useActionWithOutcome();
  const { data: links, error } = useQuery("links.list", {}, changes);
  const isKnown = isAllowed !== undefined; // The setting is unknown while no tracker is reachable.
  const disable = async () => {
    const agreed = await confirmAction({
      title: "Disable public links?",
      yes: "Disable",
      text: [`All members' public links to ${group} are permanently revoked.`],
    });
    if (agreed) {
      await callAction("groups.config", { group, changes: { public_links: false } });
    }
  };
  const rows = isKnown
    ? links
        ?.filter((link) => link.group === group)
        .map((link) => ({
          key: link.id,
          label: `public link to ${link.path || link.name}`,
          cells: [
            link.path ? `${link.name}/${link.path}` : link.name,
            link.is_outdated ? warningText("Outdated") : !link.reason && "Current",
            link.reason
              ? warningText(link.ended_at ? `Ended: ${link.reason}` : link.reason)
              : `${formatTime(link.expires_at)}${link.is_local ? "; only in your network" : ""}`,
            formatSize(link.fetched_bytes),
          ],
          items: [
            link.url && {
              text: "Copy link",
              onClick: () =>
                run(() => navigator.clipboard.writeText(link.url).then(() => showToast("Copied."))),
            },
            {
              text: link.ended_at ? "Remove from the list" : "Revoke",
              danger: true,
              onClick: () => run(() => callAction("links.revoke", { link: link.id })),
            },
          ],
        }))
    : undefined;
  const button =
    isKnown &&
    role === "owner" &&
    html`<button onClick=${() => run(isAllowed ? disable : () => confirmEnablingLinks(group))}>${isAllowed ? "Disable" : "Enable"} public links</button>`;
  return html`<${List} title="Public links" columns=${["File", "Version", "Expires", "Downloaded"]} rows=${rows} error=${error} button=${button}
    outcome=${outcome}
    empty=${
      isAllowed
        ? "Members can create public links from a file's menu. This device has no public links."
        : `Public links are disabled. ${role === "owner" ? "You" : owner} can enable them.`
    }/>`;
}
