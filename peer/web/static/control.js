// Shows the former members of a group who still run a tracker or are operators, and offers to end their control.

import { html } from "/preact.js";
import { callAction } from "/api.js";
import { Dialog, highlightCommands, showDialog, showPrompt } from "/components.js";
import { isTabRecent } from "/devices.js";
import { useActionWithOutcome } from "/lists.js";
import { useQuery } from "/queries.js";

/** Ask whether to remove a former member's trackers. Returns the messages for `useActionWithOutcome`, or null. */
export async function offerToEndControl({ group, user, description }) {
  if (!(await isTabRecent())) {
    return null;
  }
  let result;
  await showPrompt({
    title: `End ${user}'s control?`,
    text: html`${description} Their trackers and rights are removed, and your team's master key is replaced.
      ${" "}<strong>This revokes all unused invites and all keys for servers, in every group.</strong>
      ${" "}All other devices with a tracker must be online.`,
    yes: "Remove their trackers",
    no: "Not now",
    danger: true,
    work: async () => {
      result = await callAction("members.remove_trackers", { group, user });
    },
  });
  return (
    result && [`${user} no longer has control. Your team's master key was replaced.`, ...result.warnings]
  );
}

export function FormerControllers({ group }) {
  const { data } = useQuery(
    group.role && !group.is_key && "members.controllers",
    { group: group.name },
    group.changes,
  );
  const [run, outcome] = useActionWithOutcome();
  const former = data?.filter((controller) => !controller.is_member) ?? [];
  const explain = ({ user, description, next_step }) =>
    showDialog(
      (close) => html`<${Dialog} title=${`${user} still has control`} onClose=${close}>
        <p>${description}</p><p>${highlightCommands(next_step)}</p><//>`,
    );
  return html`${former.map(
    (controller) => html`<div class="note waiting" role="alert" key=${controller.user}>
    <strong class="grow">${controller.user} is no longer in ${group.name}, but still has control of all accounts and files.</strong>
    ${
      controller.can_remove
        ? html`<button onClick=${() => run(() => offerToEndControl(controller))}>End ${controller.user}'s control</button>`
        : html`<button onClick=${() => explain(controller)}>What to do</button>`
    }</div>`,
  )}${outcome}`;
}
