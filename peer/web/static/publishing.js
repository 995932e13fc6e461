// The confirmation that names the files of a folder before they are published, and the list that such questions use.

import { html, useMemo } from "/preact.js";
import { callAction } from "/api.js";
import { SafeName, showPrompt } from "/components.js";
import { pluralize, quoteGitCommands } from "/format.js";

const PATHS_PER_BLOCK = 200;

/** A scrolling list of all `paths`, each with its optional entry in `notes`, which is a Map. */
export function PathList({ label, paths, notes }) {
  // The browser lays out only the blocks that are in view.
  const blocks = useMemo(() => {
    const item = (path) =>
      html`<li><${SafeName}>${path}<//>${notes?.get(path) && html`<div class="quiet"><${SafeName}>${notes.get(path)}<//></div>`}</li>`;
    return Array.from({ length: Math.ceil(paths.length / PATHS_PER_BLOCK) }, (_, index) => {
      const start = index * PATHS_PER_BLOCK;
      return html`<ul>${paths.slice(start, start + PATHS_PER_BLOCK).map(item)}</ul>`;
    });
  }, [paths, notes]);
  return html`<div class="path-list" role="group" tabindex="0" aria-label=${label}>${blocks}</div>`;
}

/**
 * Ask about the files that a call would publish, and return false if the user cancels.
 *
 * `request` has the arguments of `sync.preview`, and `preview` is its result if the caller has just fetched it. `prompt`
 * has the `yes` label, and may have the first dialog's `title` and `text`. The files in the Set `seen` need no question,
 * and the confirmed ones are added to it. The folder is listed again after each answer, so no file slips in meanwhile.
 */
export async function confirmPublishing(request, prompt, { seen = new Set(), preview } = {}) {
  const { path, files, warnings } = preview ?? (await callAction("sync.preview", request));
  const unseen = files.filter((file) => !seen.has(file));
  if (!unseen.length) {
    return true;
  }
  const [group] = request.shared.split("/");
  const isConfirmed = await showPrompt({
    title: `Share ${pluralize(unseen.length, seen.size ? "more file" : "file")} with ${group}?`,
    ...prompt,
    note: html`<p>Everyone in ${group} gets these files from <${SafeName}>${path}<//>:</p>
      <${PathList} label="Files to share" paths=${unseen}/>
      ${warnings.map((warning) => html`<p class="note waiting"><${SafeName}>${quoteGitCommands(warning)}<//></p>`)}`,
  });
  if (!isConfirmed) {
    return false;
  }
  for (const file of unseen) {
    seen.add(file);
  }
  return confirmPublishing(request, { yes: prompt.yes }, { seen });
}
