// The switch that asks the router to forward this device's ports, and the note beside a link that works only locally.

import { html, useState } from "/preact.js";
import { callAction } from "/api.js";
import { ErrorNote, useAction } from "/components.js";
import { useQuery } from "/queries.js";

const SWITCH_LABEL = "Allow connections from other networks";

const DHT_NOTE = `So that members still find this device after its address has changed, Trimaran then lists that address
  in BitTorrent's public address book. It lists no files and no names.`;

function RouterStatus({ device: { maps_ports, needs_router, router_problem, is_operator } }) {
  if (!needs_router) {
    return html`<p class="quiet">This device already has a public address, so it does not need this.</p>`;
  }
  if (!maps_ports) {
    return html`<p class="quiet">Trimaran then asks your router to let others reach this device from the internet.
      ${" "}Nobody gets a file without an invite or a link.</p>`;
  }
  if (!router_problem) {
    return html`<p class="state good">Your router lets others reach this device.</p>
      ${is_operator && html`<p class="quiet">Members in other networks can reach this device's tracker only while this stays on.</p>`}`;
  }
  return html`<p class="note waiting"><span><strong>${router_problem.cause}</strong>
    ${" "}${router_problem.remedy}</span></p>`;
}

/**
 * The checkbox for the setting `map_port`, with the router's answer. With `isForTracker`, it is shown only if this
 * device runs a tracker, because only a tracker's address goes into an invite. `onBusy` receives whether a
 * change is in progress. `willRunTracker` says that the user is about to offer this device.
 */
export function NetworkSwitch({ isForTracker = false, willRunTracker = false, onBusy = () => {} }) {
  const [busy, error, run, clearError] = useAction();
  const [changed, setChanged] = useState(null); // The state after a change, until the query has caught up.
  const queried = useQuery(!busy && "ui.device", {}).data;
  const device = queried ?? changed;
  if (!device || (isForTracker && !device.is_operator)) {
    return null;
  }
  const toggle = async ({ target: { checked } }) => {
    setChanged({ ...device, maps_ports: checked });
    onBusy(true);
    await run(async () => {
      await callAction("ui.map_port", { enabled: checked });
      setChanged(await callAction("ui.device", {}));
    });
    onBusy(false);
  };
  return html`<label class="row"><input type="checkbox" role="switch" checked=${device.maps_ports} aria-disabled=${busy}
      onClick=${(event) => busy && event.preventDefault()} onChange=${toggle}/>${SWITCH_LABEL}</label>
    <div role="status" aria-busy=${busy}>${busy ? html`<p class="quiet">Asking your router…</p>` : html`<${RouterStatus} device=${device}/>`}</div>
    ${device.uses_dht && !device.router_problem && (device.is_operator || willRunTracker) && html`<p class="quiet">${DHT_NOTE}</p>`}
    ${error && html`<${ErrorNote} error=${error} onClose=${clearError}/>`}`;
}

/**
 * Says that a new invite, key or link works only in one network. `noun` names it, and `isForTracker` is as for
 * `NetworkSwitch`. `onBack` returns to the form, which has the switch.
 */
export function LocalOnlyNote({ noun, isForTracker, onBack }) {
  const { data: device, error } = useQuery("ui.device", {}, null, 0);
  if (!device && !error) {
    return null;
  }
  const isSwitchHere = !isForTracker || device?.is_operator;
  return html`<div class="note waiting" role="alert">${
    isSwitchHere
      ? html`<span>This ${noun} works only in your own network, such as your office or home.</span>
        <button onClick=${onBack}>${device?.maps_ports ? "See why" : "Make one that works anywhere"}</button>`
      : html`<span>This ${noun} works only in your team's network. For other places, the person whose device runs the
        ${" "}tracker must first turn on “${SWITCH_LABEL}” in Settings.</span>`
  }</div>`;
}
