// The "Your devices" section of Settings. It lists the user's devices, invites a new one, and removes one.
// It also has the dialogs for "This device is lost", which an operator can use for any member's device.

import { html, useState } from "/preact.js";
import { callAction } from "/api.js";
import { CopyField, Dialog, ErrorNote, highlightCommands, showDialog, showPrompt } from "/components.js";
import { formatDevice, formatTime } from "/format.js";
import { SecretDialog } from "/links.js";
import { List, confirmAction, describeUnconfirmedPeers, useActionWithOutcome } from "/lists.js";
import { refreshQueries, useQuery } from "/queries.js";
import { isAccessKey } from "/roles.js";

/**
 * Confirm and remove a device. Returns the messages for `useActionWithOutcome`, or null if cancelled.
 * `showOutcome` displays the first messages before the slower follow-up request has finished.
 */
async function removeDevice({ peer_id, node_ids }, name, showOutcome) {
  const trackerWarning =
    node_ids.length > 0 &&
    "Its tracker keeps control of all accounts and groups until someone declares it lost, under People on a device with a tracker.";
  const impact = await callAction("devices.impact", { peer_id });
  const text = [
    "It is locked out immediately, along with any copy of its Trimaran data. Your unused device invites are revoked.",
    "Files that it has downloaded remain on its disk.",
    "The group invites and keys that you created stay valid. If it may be stolen, choose “This device is lost” instead.",
    trackerWarning,
  ];
  if (!(await confirmAction({ title: `Remove the device ${name}?`, yes: "Remove", text, impact }))) {
    return null;
  }
  await callAction("devices.remove", { device: peer_id });
  const messages = [`Removed the device ${name}.`];
  showOutcome(messages);
  const followUp = await callAction("devices.residual_access", {}).catch(() => null);
  return [...messages, describeUnconfirmedPeers(followUp?.unconfirmed, name), trackerWarning];
}

const nameOf = (device) => device.name || device.peer_id.slice(0, 12);

/** Return whether this tab may still act as an operator. If not, say so, before the user has read a dialog in vain. */
export async function isTabRecent() {
  try {
    await callAction("ui.check_tab", {});
    return true;
  } catch (error) {
    await showDialog(
      (close) => html`<${Dialog} title="Open Trimaran again" onClose=${close}><p>${error.message}</p>
        <p>${highlightCommands(error.hint)}</p><//>`,
    );
    return false;
  }
}

/** Confirm that a device of `user` is lost, lock it out, and show the invite for its replacement. */
async function declareLost(user, device) {
  if (!(await isTabRecent())) {
    return;
  }
  const text = html`It is locked out permanently, but the files on its disk stay readable.
    ${" "}The unused invites and the keys that ${user} created are revoked.
    ${
      device.node_ids.length > 0 &&
      html` <strong>It ran a tracker, so it has your team's master key. The tracker is removed and that key is replaced,
      ${" "}which revokes all unused invites and all keys for servers, in every group.</strong>`
    }
    ${device.running && html` <strong>This device was online a moment ago.</strong>`}`;
  let result;
  const work = async () => {
    result = await callAction("devices.lost", { device: `${user}/${device.peer_id}` });
  };
  await showPrompt({
    title: `Is ${formatDevice({ user, device: nameOf(device) })} lost?`,
    text,
    yes: "Lock it out",
    danger: true,
    work,
  });
  refreshQueries();
  if (!result) {
    return;
  }
  await showDialog(
    (
      close,
    ) => html`<${Dialog} title=${`${formatDevice({ user, device: result.device })} is locked out`} onClose=${close}>
    ${result.is_ca_rotated && html`<p>Its tracker was removed, and your team's master key was replaced.</p>`}
    ${
      result.link
        ? html`<p>Open Trimaran on the replacement, and paste this invite. It logs one device in as <strong>${user}</strong>,
          ${" "}until ${formatTime(result.expires_at)}, so give it to nobody else.</p>
          <${CopyField} text=${result.link} label="Link"/>`
        : html`<p>${user} can invite the replacement under Settings, on another device.</p>`
    }
    ${result.warnings.map((warning) => html`<p class="note waiting"><span>${highlightCommands(warning)}</span></p>`)}
    <div class="buttons"><button onClick=${() => close()}>Done</button></div><//>`,
  );
}

/** Lists the devices of a user, so that the lost one can be chosen. Another user's need an operator. */
export function LostDeviceDialog({ user, onClose }) {
  const { data: devices, error } = useQuery("devices.list", { user }, null, 0);
  const choose = (device) => {
    onClose();
    declareLost(user, device);
  };
  const others = devices?.filter((device) => !device.current);
  return html`<${Dialog} title=${`Which device has ${user} lost?`} onClose=${onClose}>
    ${error && html`<${ErrorNote} error=${error}/>`}
    ${
      others?.length === 0 &&
      html`<p>There is no other device.
      ${devices.length === 0 && highlightCommands(`To invite one, run: trimaran cluster user reset ${user}`)}</p>`
    }
    ${others?.map(
      (
        device,
      ) => html`<div class="row" key=${device.peer_id}><span class="grow"><strong><bdi>${nameOf(device)}</bdi></strong><br/>
      <span class="quiet">${deviceStatus(device)}, added ${formatTime(device.since)}${device.node_ids.length > 0 && ", runs a tracker"}</span></span>
      <button class="danger" aria-label=${`This device is lost: ${nameOf(device)}`}
        onClick=${() => choose(device)}>This device is lost</button></div>`,
    )}<//>`;
}

function AddDeviceDialog({ me, onClose }) {
  const renderResult = (invite) => html`<${CopyField} text=${invite.link} label="Link"/>
    <p>Open Trimaran on the other device, or run <code>trimaran join</code>, and paste this link. It works once, until ${formatTime(invite.expires_at)}.</p>`;
  return html`<${SecretDialog} title="Add a device" noun="invite" yes="Create invite" create=${() => callAction("invites.create", { device: true })}
      renderResult=${renderResult} onClose=${onClose}>
    <p>This invite logs in one more device as <strong>${me}</strong>, in all your groups. Do not give it to anyone else.</p><//>`;
}

function deviceStatus(device) {
  if (device.current) {
    return "This device";
  }
  if (device.is_removed) {
    return "Removed";
  }
  return device.running ? "Online" : "Offline";
}

/** The device list. It renders nothing for an access key, which has no devices. */
export function Devices({ me }) {
  const isPerson = Boolean(me) && !isAccessKey(me);
  const [run, outcome] = useActionWithOutcome();
  const [isAdding, setAdding] = useState(false);
  const { data: devices, error } = useQuery(isPerson && "devices.list", {});
  if (!isPerson) {
    return null;
  }
  const names = new Map(devices?.map((device) => [device.peer_id, nameOf(device)]));
  const rows = devices?.map((device) => {
    const name = names.get(device.peer_id);
    const addedBy = device.added_through ? `${device.added_through} (removed)` : names.get(device.added_by);
    return {
      key: device.peer_id,
      label: name,
      cells: [
        name + (names.has(device.copy_of) ? ` (copy of ${names.get(device.copy_of)})` : ""),
        formatTime(device.since),
        deviceStatus(device),
        device.version || "Unknown",
        addedBy || "",
      ],
      items: [
        !device.current && {
          text: "This device is lost",
          danger: true,
          onClick: () => declareLost(me, device),
        },
        !device.current && {
          text: "Remove",
          danger: true,
          onClick: () => run((showOutcome) => removeDevice(device, name, showOutcome)),
        },
      ],
    };
  });
  return html`<div class="card"><${List} title="Your devices" columns=${["Name", "Added", "Status", "Version", "Invited from"]} rows=${rows}
    error=${error} outcome=${outcome} button=${html`<button onClick=${() => setAdding(true)}>Add a device</button>`}/>
    ${isAdding && html`<${AddDeviceDialog} me=${me} onClose=${() => setAdding(false)}/>`}</div>`;
}
