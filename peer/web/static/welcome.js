// The entry point of the first-run page. It asks for a user name and an optional invite, creates the
// account, and redirects to the web UI.

import { html, render } from "/preact.js";
import { createAccount, withHints } from "/api.js";
import { ErrorNote, useAction } from "/components.js";

function Welcome() {
  const [busy, error, run, clearError] = useAction();
  const submit = (event) => {
    event.preventDefault();
    const { user, link } = event.target;
    run(async () =>
      location.replace(
        await createAccount(user.value.trim(), link.value.trim()).catch(
          withHints({ conflict: "Choose another name." }),
        ),
      ),
    );
  };
  return html`<main class="welcome"><h1>Welcome to Trimaran</h1>
    <form class="card" onSubmit=${submit}>
      <label>Your name<span class="row"><input name="user" required autofocus maxlength="64" autocomplete="off"/></span></label>
      <label>Invite link (optional)
        <span class="row"><input name="link" placeholder="trimaran-join:…" autocomplete="off"/></span></label>
      <p class="quiet">Without an invite, you create the first group and invite others.
        ${" "}Trimaran then runs in the background until you run <code>trimaran stop</code></p>
      <button class="main" disabled=${busy}>${busy ? "Starting…" : "Get started"}</button></form>
    ${error && html`<${ErrorNote} error=${error} onClose=${clearError}/>`}</main>`;
}

render(html`<${Welcome}/>`, document.getElementById("app"));
