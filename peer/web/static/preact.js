// The parts of Preact that the web UI uses, and htm's `html` tag, which replaces JSX without a build step.
// The libraries and their licences are in peer/web/preact.
//
// When a component unmounts, the cleanup of `useEffect` runs only after the next paint. Use `useLayoutEffect`
// for a listener or a timer that must not act in between.

import htm from "/preact/htm.mjs";
import { h } from "/preact/preact.mjs";

export { useEffect, useLayoutEffect, useMemo, useRef, useState } from "/preact/hooks.mjs";
export { render } from "/preact/preact.mjs";
export const html = htm.bind(h);
