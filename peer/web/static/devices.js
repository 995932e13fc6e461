// The "Your devices" section of Settings. It lists the user's devices, invites a new one, and removes one.
//
// A device is one installation that is logged in to the user's account, identified by its `peer_id`. An
// access key is a group's credential for servers, and has no account. Other devices verify permissions
// offline, so those that have not yet heard of a removal ("unconfirmed") may still upload to the removed device.

import { html, useState } from "/preact.js";
import { callAction } from "/api.js";
import { CopyField } from "/components.js";
import { formatList, formatTime } from "/format.js";
import { SecretDialog } from "/links.js";
import {
  List,
  confirmAction,
  describeImpact,
  describeUnconfirmedPeers,
  useActionWithOutcome,
} from "/lists.js";
import { useQuery } from "/queries.js";
import { isAccessKey } from "/roles.js";

/**
 * Confirm and remove a device. Returns the messages for `useActionWithOutcome`, or null if cancelled.
 * `showOutcome` displays the first messages before the slower follow-up request has finished.
 */
async function removeDevice({ peer_id }, name, showOutcome) {
  const impact = await callAction("devices.impact", { peer_id });
  const text = [
    "It is locked out immediately, along with any copy of its home folder. Your unused device invites are revoked.",
    "Files that it has downloaded remain on its disk.",
  ];
  if (!(await confirmAction({ title: `Remove the device ${name}?`, yes: "Remove", text, impact }))) {
    return null;
  }
  await callAction("devices.remove", { device: peer_id });
  const messages = [
    `Removed the device ${name}.`,
    describeImpact("This revoked", impact),
    "If it was stolen, also remove every device that was added after the theft, even if you recognize its name.",
  ];
  showOutcome(messages);
  const followUp = await callAction("devices.residual_access", {}).catch(() => null);
  const trackers = Object.keys(followUp?.trackers ?? {});
  const node = trackers.length > 1 ? "NODE" : trackers[0];
  const trackerWarning =
    trackers.length > 0 &&
    `If it ran your tracker ${formatList(trackers, "or")}, a thief still controls the whole cluster. To regain control, ` +
      `run \`trimaran cluster remove ${node}\` on a device with another tracker, and then: trimaran cluster rotate-ca`;
  return [...messages, describeUnconfirmedPeers(followUp?.unconfirmed, name), trackerWarning];
}

function AddDeviceDialog({ me, onClose }) {
  const renderResult = (invite) => html`<${CopyField} text=${invite.link} label="Link"/>
    <p>On the other device, run <code>trimaran join</code> and paste this link. It works once, until ${formatTime(invite.expires_at)}.</p>`;
  return html`<${SecretDialog} title="Add a device" yes="Create invite" create=${() => callAction("invites.create", { device: true })}
      renderResult=${renderResult} onClose=${onClose}>
    <p>This invite signs in one more device as <strong>${me}</strong>, in all your groups. Do not give it to anyone else.</p><//>`;
}

function deviceStatus(device) {
  if (device.current) {
    return "This device";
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
  const names = new Map(
    devices?.map((device) => [device.peer_id, device.name || device.peer_id.slice(0, 12)]),
  );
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
        addedBy || "",
      ],
      items: [
        !device.current && {
          text: "Remove",
          danger: true,
          onClick: () => run((showOutcome) => removeDevice(device, name, showOutcome)),
        },
      ],
    };
  });
  return html`<div class="card"><${List} title="Your devices" columns=${["Name", "Added", "Status", "Invited from"]} rows=${rows}
    error=${error} outcome=${outcome} button=${html`<button onClick=${() => setAdding(true)}>Add a device</button>`}/>
    ${isAdding && html`<${AddDeviceDialog} me=${me} onClose=${() => setAdding(false)}/>`}</div>`;
}
