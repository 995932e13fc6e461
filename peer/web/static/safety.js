// The two questions about a group's safety: whether its files survive the loss of a device, and whether sync
// continues while one is off. One quiet sentence has the answers, and a dialog has the reasons and the next steps.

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
  yes: "Files are safe if a device is lost",
  soon: "The latest changes are being copied to another device",
  probably: "Files are probably safe if a device is lost",
  no: "Some files may be lost if one device fails",
};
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
  return { ...durability, answer: "no", reason, next_step: "They are listed under Files." };
}

/** Return both answers as one sentence. `durability` is the first answer, such as "yes". */
function summarize(durability, report) {
  const areFilesSafe = durability !== "no";
  if (report.availability.answer === "yes") {
    return `${DURABILITY[durability]}${areFilesSafe ? ", and the group keeps working if one is off" : ""}.`;
  }
  const problem = hasOneTracker(report)
    ? "the group depends on the device that runs its tracker"
    : "changes may have to wait while a device is off";
  return `${DURABILITY[durability]}, ${areFilesSafe ? "but" : "and"} ${problem}.`;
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
  const offerNote = (
    pending,
    text,
    review,
  ) => html`<div class="note" role="status" key=${pending.peer_id + text}>
    <span class="grow"><strong><bdi>${formatDevice(pending)}</bdi></strong> ${text}</span>
    <button aria-label=${`Review the offer of ${formatDevice(pending)}`} onClick=${() => run(review)}>Review</button></div>`;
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
  return html`<div class="safety" role="group" aria-label="Whether the files are safe">
      <span class="words">${error && "Trimaran cannot check right now whether the files are safe."}
        ${report && summarize(durability.answer, report)}</span>
      ${(report || error) && html`<button class="small" onClick=${() => setOpen(true)}>Details</button>`}</div>${outcome}
    ${offers
      .filter((pending) => device.is_operator && !pending.is_approved)
      .map((pending) =>
        offerNote(pending, `offers to keep ${name} online.`, () => answerOffer(group, pending)),
      )}
    ${report?.replicas
      .filter((replica) => isAdmin(group) && !replica.accepted)
      .map((replica) =>
        offerNote(replica, `offers to store all files and versions of ${name}.`, () =>
          approveReplica(name, replica),
        ),
      )}
    ${
      ownOffer &&
      html`<p class="note" role="status">${ownOffer.is_approved ? "This device is starting its tracker." : "This device's offer awaits approval."}</p>`
    }
    ${report?.offer_failure && html`<p class="note waiting" role="alert">This device's offer has failed. ${report.offer_failure}</p>`}
    ${needsTracker && html`<${TrackerProposal} report=${report} device=${device}/>`}
    ${
      isOpen &&
      html`<${Dialog} title=${"If a device is lost or off"} onClose=${() => setOpen(false)}>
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
