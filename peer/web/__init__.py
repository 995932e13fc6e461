"""The web UI: a single-page application on localhost that shows and controls this device's daemon.

The daemon starts `WebUiServer` when the user runs `trimaran ui`. The browser code is in the `static`
folder. It uses Preact and has no build step.

State flows to the browser as JSON documents. Background tasks write groups, files and transfers to a
`DocumentStore`, and the server streams the changes to each tab as server-sent events. These tasks run only
while a tab is open. User input flows back as actions: `Actions` maps each POST request to an RPC method or
to a handler that only the web UI has.
"""
