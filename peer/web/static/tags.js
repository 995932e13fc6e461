// The tags of a share's versions: their labels, and the dialogs that create, move and delete them.
//
// `file` is the share, whose `tags` map each tag to a version number.

import { html } from "/preact.js";
import { ApiError, callAction, withHints } from "/api.js";
import { Icon, showPrompt, showToast, withoutCommands } from "/components.js";
import { formatSize } from "/format.js";
import { runSingleJob } from "/jobs.js";
import { useQuery } from "/queries.js";
import { formatUser, isAccessKey } from "/roles.js";
import { versionRef } from "/routes.js";

const PROGRESS_POLL_MS = 400;
const HINTS = {
  "tag-exists": "Someone has just set it. Close this dialog, and look at the versions again.",
  conflict: "Close this dialog, and look at the versions again.",
};

export const tagsOf = (file, { version }) =>
  Object.keys(file.tags).filter((tag) => file.tags[tag] === version);

/** Whether a user may move and delete a tag. The cached share of an outage does not say who has set it. */
const mayChange = (file, tag, me) =>
  file.may_replace && (file.may_manage || isAccessKey(me) || (file.tagged_by?.[tag] ?? me) === me);

const deleteTag = (version, tag) =>
  showPrompt({
    title: `Delete the tag ${tag}?`,
    text: `Programs and devices that use ${tag} will no longer find it. Without a tag, version ${version.version} may be removed from the history in time.`,
    yes: "Delete",
    danger: true,
    work: () => callAction("client.untag", { shared: versionRef(version), tag }).catch(withHints(HINTS)),
  });

/** The tags of one version. Without `me`, none can be deleted. */
export const Tags = ({ file, version, me }) =>
  tagsOf(file, version).map(
    (tag) =>
      html`<span class="tag" key=${tag}><${Icon} name="tag"/><span class="unseen">Tag </span>${tag}${
        me &&
        mayChange(file, tag, me) &&
        html`<button class="plain" aria-label=${`Delete the tag ${tag}`} onClick=${() => deleteTag(version, tag)}><${Icon} name="close"/></button>`
      }</span>`,
  );

function TagProgress({ shared }) {
  const progress = useQuery("ui.tag_progress", { shared }, null, PROGRESS_POLL_MS).data;
  if (!progress) {
    return null;
  }
  const { done_bytes, size_bytes, message } = progress;
  return html`<div class="note" role="status"><span class="grow">Storing the version first: ${formatSize(done_bytes)} of ${formatSize(size_bytes)}
    ${message && html`<br/>${withoutCommands(message)}`}</span>
    <progress value=${done_bytes} max=${size_bytes} aria-label="Storing the version"></progress></div>`;
}

/** Ask for a tag, and give it to `version`. A tag that exists is moved after a confirmation. */
export async function tagVersion(file, version, me) {
  const shared = versionRef(version);
  let isRunning = false;
  const work = async (tag) => {
    const previous = Object.hasOwn(file.tags, tag) ? file.tags[tag] : 0;
    const isMove = previous && previous !== version.version;
    if (isMove && !mayChange(file, tag, me)) {
      throw new ApiError({
        message: `${formatUser(file.tagged_by[tag])} has set the tag ${tag}, and you may not move it.`,
        hint: "Choose another tag.",
      });
    }
    const text = `${tag} names version ${previous}. Programs and devices that use it will get version ${version.version} instead.`;
    if (isMove && !(await showPrompt({ title: `Move the tag ${tag}?`, text, yes: "Move", danger: true }))) {
      return false;
    }
    isRunning = true;
    try {
      await callAction("client.tag", { shared, tag, previous }).catch(withHints(HINTS));
    } finally {
      isRunning = false;
    }
    showToast(`${tag} now names version ${version.version}.`);
  };
  await showPrompt({
    title: `Tag version ${version.version}`,
    text: "A tagged version stays in the history, so this device may download it first. To move a tag here, enter its name.",
    note: html`<${TagProgress} shared=${shared}/>`,
    field: { label: "Tag, such as v1.0 or stable" },
    yes: "Tag",
    work,
  });
  if (isRunning) {
    await runSingleJob("Cancelling", file, () => callAction("ui.cancel_tag", { shared }));
  }
}
