// The two questions about a group's safety: whether its files survive the loss of a device, and whether sync
// continues while one is off. A quiet line has the answers, and a dialog has the reasons and the next steps.

import { html, useState } from "/preact.js";
import { Advanced, Dialog, ErrorNote, Icon, highlightCommands } from "/components.js";
import { formatDevice } from "/format.js";
import { useActionWithOutcome } from "/lists.js";
import { useQuery } from "/queries.js";
import { approveReplica } from "/replicas.js";
import { canWrite, isAdmin } from "/roles.js";
import {
  TrackerAdvice,
  TrackerProposal,
  answerOffer,
  offerDevice,
  stopTracker,
  hasOneTracker,
} from "/trackers.js";

const POLL_MS = 4_000; // No event reports that a tracker has joined, or that a replica has caught up.

const DURABILITY = {
  yes: "Files are safe if a device is lost.",
  soon: "The latest changes are being copied.",
  probably: "Files are probably safe if a device is lost.",
  no: "Some files may have no second copy.",
};
const AVAILABILITY = { yes: "Sync continues if a device is off.", no: "Sync may pause if a device is off." };
const ONLY_TRACKER = "Members and history would be lost with the only tracker.";
const ANSWERS = {
  yes: { text: "Yes", icon: "done", tone: "good" },
  soon: { text: "Soon", icon: "sync", tone: "moving" },
  probably: { text: "Probably", icon: "done", tone: "" },
  no: { text: "No", icon: "warning", tone: "waiting" },
};

/** Correct the answer about durability for files that only this device has. */
function withUnshared(durability) {
  const reason = "some files on this device are not shared";
  if (durability.answer === "no") {
    return { ...durability, reason: `${durability.reason}, and ${reason}` };
  }
  return { ...durability, answer: "no", reason, next_step: "Share them under Files." };
}

/**
 * It is hidden from readers and access keys, who cannot act on it, and while there is nothing to lose or to approve.
 * `hasUnshared` says that this device has files that the group lacks, about which the trackers know nothing.
 */
export function Safety({ group, files, hasUnshared }) {
  const { name, changes } = group;
  const isShown = canWrite(group) && files.length + group.approvals.length > 0;
  const [isOpen, setOpen] = useState(false);
  const atRisk = files.filter((file) => file.copies?.at_risk).length;
  const { data: report, error } = useQuery(
    isShown && "replicas.redundancy",
    { group: name },
    [changes, atRisk, isOpen],
    POLL_MS,
  );
  const device = useQuery(isShown && "ui.device", {}, [changes, report?.tracker_offers, isOpen], 0).data;
  const [run, outcome] = useActionWithOutcome();
  if (!isShown) {
    return null;
  }
  const needsTracker = Boolean(device && report?.needs_tracker);
  const offers = needsTracker ? report.tracker_offers : [];
  const ownOffer = offers.find((offer) => offer.peer_id === device.peer_id);
  const approveButton = (pending, approve) => html`<button class="small" key=${pending.peer_id}
    onClick=${() => run(approve)}>Approve ${formatDevice(pending)}</button>`;
  const actionButton = (label, action) => {
    const onClick = () => {
      setOpen(false);
      run(action);
    };
    return html`<div><button class="small" onClick=${onClick}>${label}</button></div>`;
  };
  let button = null;
  if (needsTracker && !device.is_operator && !ownOffer) {
    button = actionButton("Use this device", () => offerDevice(name, report));
  } else if (device?.is_operator && !hasOneTracker(report)) {
    button = actionButton("Stop using this device", stopTracker);
  }
  const durability = report && (hasUnshared ? withUnshared(report.durability) : report.durability);
  const sentences = [
    error && `The safety of ${name} cannot be checked right now.`,
    report && DURABILITY[durability.answer],
    hasOneTracker(report) && ONLY_TRACKER,
    report && AVAILABILITY[report.availability.answer],
    ownOffer && !ownOffer.is_approved && "This device's offer awaits approval.",
    ownOffer?.is_approved && "This device is starting its tracker.",
  ];
  return html`<div class="safety" role="group" aria-label="Safety">
      <span class="words">${sentences.filter(Boolean).join(" ")}</span>
      ${offers
        .filter((pending) => device.is_operator && !pending.is_approved)
        .map((pending) => approveButton(pending, () => answerOffer(group, pending)))}
      ${report?.replicas
        .filter((replica) => isAdmin(group) && !replica.accepted)
        .map((replica) => approveButton(replica, () => approveReplica(name, replica)))}
      ${(report || error) && html`<button class="small" onClick=${() => setOpen(true)}>Safety</button>`}</div>${outcome}
    ${report?.offer_failure && html`<p class="note waiting" role="alert">This device's offer has failed. ${report.offer_failure}</p>`}
    ${needsTracker && html`<${TrackerProposal} report=${report} device=${device}/>`}
    ${
      isOpen &&
      html`<${Dialog} title=${`Safety of ${name}`} onClose=${() => setOpen(false)}>
      ${error && html`<${ErrorNote} error=${error}/>`}
      ${report && html`<${Answers} report=${{ ...report, durability }} button=${button}/>`}<//>`
    }`;
}

function Answers({ report, button }) {
  const { durability, availability, replication, needs_tracker } = report;
  return html`<ul class="checklist">
    <${Answer} ...${durability}>${durability.next_step.replace(/: trimaran .*/s, ".")}<//>
    <${Answer} ...${availability}>${
      needs_tracker ? html`<${TrackerAdvice} report=${report}/>` : highlightCommands(availability.next_step)
    }${button}<//></ul>
    ${
      replication &&
      html`<${Advanced} topic="devices that store the history"><ul class="checklist">
      <${Answer} ...${replication}>${highlightCommands(replication.next_step)}<//></ul><//>`
    }`;
}

function Answer({ question, answer, reason, children }) {
  const { text, icon, tone } = ANSWERS[answer];
  return html`<li><span class="state ${tone}"><${Icon} name=${icon}/></span>
    <div><strong>${question}</strong><p>${reason ? `${text}: ${reason}.` : `${text}.`}</p>
      <div class="quiet">${children}</div></div></li>`;
}
