// The steps with which a team puts trackers on three devices: the proposal, a device's offer, its approval, and stopping.
// A `report` is the group's `RedundancyStatus`.

import { html, useState } from "/preact.js";
import { callAction } from "/api.js";
import { ErrorNote, showPrompt, useAction } from "/components.js";
import { isTabRecent } from "/devices.js";
import { formatDevice, formatList } from "/format.js";
import { NetworkSwitch } from "/network.js";
import { isAdmin } from "/roles.js";

const TWO_DEVICES =
  "With two devices, a second tracker lets one of them travel, but sync then needs both to be on.";

/** Whether the only tracker runs on a member's device. */
export const hasOneTracker = (report) => report?.missing_trackers === 2;

const hasTwoDevices = (report) => hasOneTracker(report) && report.tracker_candidates.length === 1;

/** Says on which devices to add trackers, and what that costs. */
export function TrackerAdvice({ report }) {
  const steps = "open this group, choose “Details”, and then “Use this device”";
  if (hasTwoDevices(report)) {
    return html`<p>${TWO_DEVICES} To add it, on ${formatDevice(report.tracker_candidates[0])}, ${steps}.</p>`;
  }
  const suggested = report.tracker_candidates.slice(0, report.missing_trackers);
  if (!suggested.length) {
    return html`<p>Invite more members, or add another device of yours. There, ${steps}.</p>`;
  }
  return html`<p>On ${formatList(suggested.map(formatDevice))}, ${steps}. No files are stored twice.</p>
    <p>A person who runs a tracker has full control of all accounts and groups, so choose the devices of admins.</p>
    <p>Two of the three must then be on. If you have a device that always stays on, moving the tracker there may be the
      ${" "}better choice: run <code>trimaran cluster take-over</code> on it.</p>`;
}

/** Proposes to add two trackers, to the user who runs the only one, until that user has answered. */
export function TrackerProposal({ report, device }) {
  const [isClosed, setClosed] = useState(false);
  const [busy, error, run, clearError] = useAction();
  const isDue = device.is_operator && hasOneTracker(report) && report.tracker_candidates.length >= 2;
  if (!isDue || isClosed || device.is_tracker_proposal_closed) {
    return null;
  }
  const close = async () => {
    await callAction("ui.close_tracker_proposal", {});
    setClosed(true);
  };
  const explain = async () => {
    const note = html`<p>This device runs your team's only tracker. With trackers on two more devices, any two are enough.</p>
      <${TrackerAdvice} report=${report}/><p>You then approve each device here.</p>
      <${NetworkSwitch}/>`;
    if (await showPrompt({ title: "Add two trackers", note, yes: "Got it", no: "Later" })) {
      await close();
    }
  };
  return html`<section class="note offer" aria-label="Add trackers">
    <strong class="grow" role="status">Keep the group working while this device is off or away?</strong>
    <span class="buttons"><button disabled=${busy} onClick=${() => run(close)}>No thanks</button>
      <button class="main" disabled=${busy} onClick=${() => run(explain)}>Show me how</button></span>
    ${error && html`<${ErrorNote} error=${error} onClose=${clearError}/>`}</section>`;
}

export const offerDevice = async (group, report) =>
  (await isTabRecent()) &&
  showPrompt({
    title: `Help to keep ${group} online?`,
    text: `This device then runs a tracker, which records members and versions, and stores no files. Someone whose device
      already has a tracker must approve this. ${hasTwoDevices(report) ? TWO_DEVICES : ""}`,
    note: html`<p>Two devices in different places can connect only if one of them allows it.</p><${NetworkSwitch} willRunTracker/>`,
    yes: "Offer this device",
    work: () => callAction("devices.offer_tracker", { group }),
  });

export async function answerOffer(group, offer) {
  if (!(await isTabRecent())) {
    return;
  }
  const answer = await showPrompt({
    title: `Let ${formatDevice(offer)} keep ${group.name} online?`,
    text: html`<strong>${offer.user} then has full control of all accounts and groups, as you do.</strong>
      ${" "}Ask ${offer.user} whether the offer is theirs. With only two such devices, sync needs both, so add the third soon.`,
    yes: "Approve and give full control",
    other: isAdmin(group) && "Reject",
    danger: true,
  });
  if (answer) {
    const action = answer === true ? "devices.approve_tracker" : "devices.reject_tracker";
    await callAction(action, { group: group.name, device: offer.peer_id });
  }
}

/** Ask whether to stop this device's tracker. Returns the messages for `useActionWithOutcome`, or null. */
export async function stopTracker() {
  if (!(await isTabRecent())) {
    return null;
  }
  let result;
  await showPrompt({
    title: "Stop running a tracker on this device?",
    text: `This device keeps syncing, and you stay in your groups. If only two trackers remain, sync needs both of them
      to be on.`,
    yes: "Stop the tracker",
    danger: true,
    work: async () => {
      result = await callAction("devices.stop_tracker", {});
    },
  });
  return result && ["This device no longer runs a tracker."];
}
