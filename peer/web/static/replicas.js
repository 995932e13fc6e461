// A group's replicas and redundancy. `GroupDevices` lists the devices that replicate or sync the group, and
// `RedundancyLine` shows whether the group tolerates the loss of one device.
//
// A replica is a device that stores the group's files and their history. It `counts` towards redundancy once
// an admin has `accepted` it, unless it is banned, cannot log in or has been offline for a day. A rollout
// lists the syncing devices (`followers`). In the dry run `groups.impact`, "remove-replica" means removing a replica.

import { html, useState } from "/preact.js";
import { callAction } from "/api.js";
import { Dialog, ErrorNote, Icon, highlightCommands, showPrompt, showToast } from "/components.js";
import { formatTime, pluralize } from "/format.js";
import { List, confirmAction, useActionWithOutcome, warningText } from "/lists.js";
import { useQuery } from "/queries.js";
import { canWrite, isAdmin } from "/roles.js";
import { FilePicker } from "/sharing.js";

const nameOf = (device) => `${device.user}/${device.device}`;

/** Confirm and approve a replica. `device` is its peer ID or its name as USER/DEVICE. */
async function approveReplica(group, name, device = name) {
  const text = [
    "Approve only a device that you trust. Other replicas may delete extra copies based on what it reports.",
  ];
  if (await showPrompt({ title: `Approve ${name} as a replica of ${group}?`, yes: "Approve", text })) {
    await callAction("replicas.approve", { group, device });
  }
}

/** Confirm and remove a replica of the group. Without `replica`, remove the one on this device. */
async function removeReplica(group, replica) {
  const impact = await callAction("groups.impact", {
    group,
    act: "remove-replica",
    whom: replica?.peer_id ?? "",
  });
  const name = replica ? nameOf(replica) : "This device";
  const text = ["Its files remain on its disk. The other replicas download any files that they are missing."];
  const title = replica ? `Remove the replica ${name}?` : `Remove this device's replica of ${group}?`;
  if (!(await confirmAction({ title, yes: "Remove replica", text, impact }))) {
    return;
  }
  await callAction("replicas.remove", { group, device: replica?.peer_id ?? null });
  showToast(`${name} is no longer a replica of ${group}.`);
}

/** The dialog that adds a replica of the group on this device. */
function AddReplicaDialog({ group, onClose }) {
  const [run, outcome, busy] = useActionWithOutcome();
  const [folder, setFolder] = useState("");
  const [isChoosing, setChoosing] = useState(false);
  const submit = (event) => {
    event.preventDefault();
    run(async () => {
      const replica = await callAction("replicas.add", { group: group.name, folder: folder.trim() || null });
      onClose();
      showToast(`${group.name} is replicated to ${replica.folder}.`);
    });
  };
  return html`<${Dialog} title=${`Store a replica of ${group.name} on this device`} onClose=${onClose}><form onSubmit=${submit}>
    <p>A replica stores the group's files and their history. Use a device that is usually online.
      ${!isAdmin(group) && " An admin must approve the replica."}</p>
    <div class="row keep-folder"><label class="grow">A new or empty folder<input autocomplete="off" value=${folder}
        placeholder=${`~/Trimaran/${group.name}-replica`} onInput=${(event) => setFolder(event.target.value)}/></label>
      <button type="button" onClick=${() => setChoosing(true)}>Choose…</button></div>${outcome}
    <div class="buttons"><button type="button" onClick=${() => onClose()}>Cancel</button>
      <button class="main" disabled=${busy}>Add replica</button></div></form><//>
    ${
      isChoosing &&
      html`<${FilePicker} title="Choose a location for the replica"
      text="A new folder is created inside the one that you choose."
      confirmLabel="Store in" onChosen=${({ path }) => setFolder(`${path}/${group.name}-replica`)} onClose=${() => setChoosing(false)}/>`
    }`;
}

function replicaStatus({ accepted, offline_since, counts, full }) {
  if (!accepted) {
    return warningText("Awaiting approval");
  }
  if (offline_since) {
    return warningText(`Offline since ${formatTime(offline_since)}`);
  }
  if (!counts) {
    return warningText("Banned");
  }
  return full ? warningText("Full") : "Online";
}

function syncStatus(device) {
  if (device.offline_since) {
    return `Offline since ${formatTime(device.offline_since)}`;
  }
  return device.sync_status === "failed" ? warningText(`Failed: ${device.why}`) : "Online";
}

export function GroupDevices({ group, me }) {
  const [run, outcome] = useActionWithOutcome();
  const [isAdding, setAdding] = useState(false);
  const { name, changes, newest } = group;
  const { data: listing, error } = useQuery("replicas.list", { group: name }, changes);
  // The trackers list syncing devices only per file, so ask about the newest file. The list has at most
  // 100 devices, and those that need attention come first.
  const rollout = useQuery(newest && "client.rollout", { shared: `${name}/${newest}` }, changes).data;
  const localReplicas = useQuery("replicas.local", {}, changes).data;
  const localReplica = localReplicas?.find((replica) => replica.group === name);
  const syncingDevices = new Map((rollout?.followers || []).map((device) => [device.peer_id, device]));
  const unlisted = rollout
    ? rollout.done + rollout.fetching + rollout.failed + rollout.off + rollout.unwanted - syncingDevices.size
    : 0;
  const replicaRows = listing?.replicas.map((replica) => {
    // A device that is a replica and also syncs gets only one row.
    const alsoSyncs = syncingDevices.delete(replica.peer_id);
    const approve = () => run(() => approveReplica(name, nameOf(replica), replica.peer_id));
    const remove = () => run(() => removeReplica(name, replica));
    return {
      key: replica.peer_id,
      cells: [nameOf(replica), replicaStatus(replica), alsoSyncs ? "Replica, synced folder" : "Replica"],
      items: [
        isAdmin(group) && !replica.accepted && { text: "Approve", onClick: approve },
        (isAdmin(group) || replica.user === me) && { text: "Remove replica", danger: true, onClick: remove },
      ],
    };
  });
  const rows = replicaRows?.concat(
    [...syncingDevices.values()].map((device) => ({
      key: device.peer_id,
      cells: [nameOf(device), syncStatus(device), "Synced folder"],
    })),
  );
  const button = localReplica
    ? html`<button onClick=${() => run(() => removeReplica(name))}>Remove this replica</button>`
    : localReplicas &&
      canWrite(group) &&
      html`<button onClick=${() => setAdding(true)}>Add a replica here</button>`;
  return html`<${List} title="Devices" columns=${["Name", "Status", "Role"]} rows=${rows} error=${error} button=${button}
      outcome=${outcome} empty=${newest ? "No device replicates or syncs this group." : "This group has no replicas."}>
    ${unlisted > 0 && html`<p class="quiet">${pluralize(unlisted, "more syncing device")} ${unlisted === 1 ? "is" : "are"} not listed.</p>`}
    ${localReplica && html`<p class="quiet path">This device's replica has ${pluralize(localReplica.files, "file")} in ${localReplica.folder}</p>`}
    ${
      localReplica?.reason &&
      html`<p class="state waiting">This replica is not active:${" "}
      ${localReplica.reason.startsWith("waiting for an admin's approval") ? "an admin must approve it in this list." : highlightCommands(localReplica.reason)}</p>`
    }
    ${isAdding && html`<${AddReplicaDialog} group=${group} onClose=${() => setAdding(false)}/>`}<//>`;
}

/**
 * The redundancy status with a suggested fix. It is hidden from readers and access keys, who cannot act on
 * it.
 */
export function RedundancyLine({ group }) {
  const { name, changes } = group;
  const isShown = canWrite(group);
  const { data: redundancy, error } = useQuery(isShown && "replicas.redundancy", { group: name }, changes);
  const localReplicas = useQuery(redundancy?.needs_replica && "replicas.local", {}, changes).data;
  const [run, outcome] = useActionWithOutcome();
  const [dialog, setDialog] = useState("");
  if (!isShown) {
    return null;
  }
  const isSafe = redundancy?.tolerates_device_loss;
  const pendingReplica = redundancy?.needs_replica && redundancy.waiting_replicas[0];
  let text = "";
  if (error) {
    text = `The redundancy of ${name} cannot be checked right now.`;
  } else if (isSafe) {
    text = redundancy.sentence;
  } else if (redundancy) {
    text = `No redundancy: ${redundancy.reason}.`;
  }
  const fixButton =
    pendingReplica && isAdmin(group)
      ? html`<button class="small" onClick=${() => run(() => approveReplica(name, pendingReplica))}>Approve ${pendingReplica}</button>`
      : localReplicas &&
        !localReplicas.some((replica) => replica.group === name) &&
        html`<button class="small" onClick=${() => setDialog("add-replica")}>Add a replica here</button>`;
  return html`<div class=${`safety ${text && !isSafe ? "marked" : ""}`} role="group" aria-label="Redundancy">
      ${text && html`<${Icon} name=${isSafe ? "done" : "warning"}/>`}<span class="words" role="status" title=${text}>${text}</span>${fixButton}
      ${text && !isSafe && html`<button class="small" onClick=${() => setDialog("advice")}>What to do</button>`}</div>${outcome}
    ${dialog === "add-replica" && html`<${AddReplicaDialog} group=${group} onClose=${() => setDialog("")}/>`}
    ${
      dialog === "advice" &&
      html`<${Dialog} title=${`Redundancy of ${name}`} onClose=${() => setDialog("")}>
      ${error ? html`<${ErrorNote} error=${error}/>` : redundancy && html`<p>${pendingReplica ? text : highlightCommands(redundancy.sentence)}</p>`}
      ${
        redundancy?.needs_replica &&
        html`<p>${
          pendingReplica
            ? `An admin can approve ${pendingReplica} under People, in the device list.`
            : "You can also open the web UI on that device and choose “Add a replica here”."
        }</p>`
      }<//>`
    }`;
}
