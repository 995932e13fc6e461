// What a view asks the peer for itself, because the live documents do not have it.

import { useEffect, useRef, useState } from "/preact.js";
import { act } from "/peer.js";

// No event tells that a computer is off. So it is asked again: after 50 times the time that the answer took, within these limits.
const PAUSE_MS = 10_000, PAUSE_MS_MAX = 60_000, PAUSE_FACTOR = 50;
const acts = new EventTarget();

/** The user has changed something, so all answers may be old. */
export const askAgain = () => acts.dispatchEvent(new Event("done"));

/** The answer of a verb, kept fresh: {answer} or {error}; {} at first, and without a verb. The last one stays until the next has come.
 * It is asked again when `changes` differs, at `askAgain`, and after a pause unless that is 0; never twice at once, or in a hidden tab. */
export function useAnswer(verb, args, changes, pauseMs = PAUSE_MS) {
  const question = JSON.stringify([verb, args]), [state, setState] = useState({}), again = useRef(() => {});
  useEffect(() => {
    if (!verb) return setState({});
    const stop = new AbortController(), { signal } = stop;
    let timer, isAsking = false, isDue = false;
    const read = async () => {
      clearTimeout(timer);
      isDue = isAsking;
      if (isAsking || document.hidden || signal.aborted) return;
      isAsking = true;
      const begun = performance.now();
      const got = await act(verb, args, { signal }).then((answer) => ({ answer }), (error) => ({ error }));
      isAsking = false;
      if (signal.aborted) return;
      setState(got);
      const restMs = got.error ? 0 : Math.min(PAUSE_MS_MAX, PAUSE_FACTOR * (performance.now() - begun));
      if (isDue || pauseMs) timer = setTimeout(read, isDue ? 0 : Math.max(pauseMs, restMs));
    };
    again.current = read;
    acts.addEventListener("done", read, { signal });
    document.addEventListener("visibilitychange", read, { signal });
    return () => stop.abort();
  }, [question]);
  useEffect(() => { again.current(); }, [question, JSON.stringify(changes)]);
  return verb ? state : {};
}
