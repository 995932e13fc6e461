// The entry point of the first-run page. It asks for a user name and an optional invite, creates the
// account, and redirects to the web UI.

import { html, render, useState } from "/preact.js";
import { createAccount, withHints } from "/api.js";
import { ErrorNote, useAction } from "/components.js";
import { inviteType } from "/format.js";

function Welcome() {
  const [busy, error, run, clearError] = useAction();
  const [isDeviceInvite, setDeviceInvite] = useState(false); // Such an invite already names its user.
  const submit = (event) => {
    event.preventDefault();
    const { user, link, atLogin } = event.target;
    run(async () =>
      location.replace(
        await createAccount(user.value.trim(), link.value.trim(), atLogin.checked).catch(
          withHints({ conflict: "Choose another name." }),
        ),
      ),
    );
  };
  // Enter after the name must not start a new team for someone who was about to paste an invite.
  const moveToInvite = (event) => {
    const { link } = event.target.form;
    if (event.key === "Enter" && !link.value) {
      event.preventDefault();
      link.focus();
    }
  };
  return html`<main class="welcome"><h1>Welcome to Trimaran</h1>
    <form class="card" onSubmit=${submit}>
      <label>Your name<span class="row"><input name="user" required=${!isDeviceInvite} autofocus maxlength="64" autocomplete="off"
        onKeyDown=${moveToInvite}/></span></label>
      <label>Invite link (optional)
        <span class="row"><input name="link" placeholder="trimaran-join:…" autocomplete="off"
          onInput=${({ target }) => setDeviceInvite(inviteType(target.value) === "device")}/></span></label>
      <label class="row"><input type="checkbox" name="atLogin" defaultChecked/>Start Trimaran when I log in</label>
      <p class="quiet">Without an invite, you create the first group and invite others.
        ${" "}Trimaran runs in the background, and you open it from your applications menu.</p>
      <button class="main" disabled=${busy}>${busy ? "Starting…" : "Get started"}</button></form>
    ${error && html`<${ErrorNote} error=${error} onClose=${clearError}/>`}</main>`;
}

render(html`<${Welcome}/>`, document.getElementById("app"));
