// The dialog that withdraws every state of a file or folder from all versions of its share.

import { html } from "/preact.js";
import { callAction } from "/api.js";
import { Dialog, SafeName, showDialog, showPrompt, showToast, withoutCommands } from "/components.js";

/** Ask for confirmation, and purge `path` from the share `name`. Resolves once the user has read what is left of it. */
export async function purgePath({ group, name, path }) {
  const title = path.split("/").pop();
  let warnings = [];
  const isPurged = await showPrompt({
    title: `Delete ${title} from all versions?`,
    text: html`Nobody can restore or download <${SafeName}>${title}<//> afterwards. The other files keep their history.
      Members keep the copies that they already have, so change any password in it.`,
    yes: "Delete permanently",
    danger: true,
    work: async () => {
      ({ warnings } = await callAction("ui.purge_paths", { group, name, paths: [path] }));
    },
  });
  if (isPurged && warnings.length) {
    const notes = warnings.map((warning) => html`<p><${SafeName}>${withoutCommands(warning)}<//></p>`);
    await showDialog((close) => html`<${Dialog} title="Some of it is left" onClose=${close}>${notes}<//>`);
  } else if (isPurged) {
    showToast(`Deleted ${title} from all versions.`);
  }
}
