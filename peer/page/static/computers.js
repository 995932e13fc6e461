// The user's own computers, in Settings.

import { html, useState } from "/preact.js";
import { act } from "/peer.js";
import { useAnswer } from "/answers.js";
import { MakeSecret } from "/links.js";
import { List, agree, endsWords, unawareWords, useActs } from "/lists.js";
import { Copy, isKey, named, time } from "/parts.js";

async function removeComputer({ peer_id }, name, tell) {
  const ending = await act("devices.consequences", { peer_id });
  const text = ["It is locked out at once, with the homes that were copied from it. Your unused links for a next computer end.",
    "What it has downloaded stays on its disk."];
  if (!await agree({ title: `Remove the computer ${name}?`, yes: "Remove", text, ending })) return null;
  await act("devices.remove", { device: peer_id });
  const said = [`The computer ${name} is removed.`, endsWords("This has ended", ending),
    "If it was stolen, also remove each computer that was added after the theft, even if you know its name."];
  tell(said); // the next answer takes some seconds
  const after = await act("devices.after_removal", {}).catch(() => null), trackers = Object.keys(after?.trackers ?? {});
  return [...said, unawareWords(after?.unaware, name), trackers.length > 0
    && `If it ran your tracker ${named(trackers, "or")}, a thief still controls the whole cluster. To end that, type \`trimaran cluster `
    + `remove ${trackers.length > 1 ? "NODE" : trackers[0]}\` on a computer with another tracker, and then: trimaran cluster rotate-ca`];
}

function AddComputer({ me, onClose }) {
  const shown = (made) => html`<${Copy} text=${made.link} label="Link"/>
    <p>On the other computer, type <code>trimaran join</code> and paste this link. It works once, until ${time(made.expires_at)}.</p>`;
  return html`<${MakeSecret} title="Add a computer" yes="Make a link" make=${() => act("invites.create", { device: true })}
      shown=${shown} onClose=${onClose}>
    <p>A link signs one more computer in as <strong>${me}</strong>, in all your groups. Give it to nobody else.</p><//>`;
}

export function Computers({ me }) {
  const isPerson = Boolean(me) && !isKey(me), [run, outcome] = useActs(), [isAdding, setAdding] = useState(false);
  const { answer, error } = useAnswer(isPerson && "devices.list", {});
  if (!isPerson) return null;
  const names = new Map(answer?.map((each) => [each.peer_id, each.name || each.peer_id.slice(0, 12)]));
  const rows = answer?.map((each) => {
    const name = names.get(each.peer_id), by = each.added_through ? `${each.added_through} (removed)` : names.get(each.added_by);
    return {
      key: each.peer_id, label: name,
      cells: [name + (names.has(each.copy_of) ? ` (copy of ${names.get(each.copy_of)})` : ""), time(each.since),
        each.current ? "This computer" : each.running ? "On" : "Off", by || ""],
      items: [!each.current && { text: "Remove", danger: true, onClick: () => run((tell) => removeComputer(each, name, tell)) }],
    };
  });
  return html`<div class="card"><${List} title="Your computers" columns=${["Name", "Added", "State", "By a link from"]} rows=${rows}
    error=${error} outcome=${outcome} button=${html`<button onClick=${() => setAdding(true)}>Add a computer</button>`}/>
    ${isAdding && html`<${AddComputer} me=${me} onClose=${() => setAdding(false)}/>`}</div>`;
}
