// The welcome page of a home without an account; see welcome.py.

import { html, render } from "/preact.js";
import { begin, hinting } from "/peer.js";
import { Trouble, useAction } from "/parts.js";

function Welcome() {
  const [busy, error, run, forget] = useAction();
  const send = (event) => {
    event.preventDefault();
    const { user, link } = event.target;
    run(async () => location.replace(await begin(user.value.trim(), link.value.trim())
      .catch(hinting({ conflict: "Choose another name." }))));
  };
  return html`<main class="welcome"><h1>Welcome to Trimaran</h1>
    <form class="card" onSubmit=${send}>
      <label>Your name<span class="row"><input name="user" required autofocus maxlength="64" autocomplete="off"/></span></label>
      <label>The link that you were sent, if you have one
        <span class="row"><input name="link" placeholder="trimaran-join:…" autocomplete="off"/></span></label>
      <p class="quiet">Without a link you make the first group, and invite others.
        ${" "}Trimaran then runs in the background, until <code>trimaran stop</code></p>
      <button class="main" disabled=${busy}>${busy ? "Starting…" : "Begin"}</button></form>
    ${error && html`<${Trouble} error=${error} onClose=${forget}/>`}</main>`;
}

render(html`<${Welcome}/>`, document.getElementById("app"));
