// The notice about the disk space for earlier versions, which every way of starting to sync or share a folder shows.

import { html } from "/preact.js";
import { formatSize } from "/format.js";
import { useQuery } from "/queries.js";

export function HistoryBudget() {
  const device = useQuery("ui.device", {}, null, 0).data;
  // The sentence is there from the start, so that the buttons below it do not move.
  const size = device ? formatSize(device.history_budget_bytes) : "…";
  return html`<p class="quiet">The history of all folders may take up to ${size} more on this device
    ${" "}(the setting <code>history_size</code>).</p>`;
}
