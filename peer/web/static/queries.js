// A polling hook for data that the event stream does not carry, such as invites, keys and replicas.
// It follows the stale-while-revalidate pattern: a view keeps its last result until the next one arrives.

import { useEffect, useRef, useState } from "/preact.js";
import { callAction } from "/api.js";

// No event reports that a device went offline, so queries are polled. The interval is PAUSE_FACTOR times
// the duration of the last request, but between one and PAUSES_MAX times the query's own pause.
const PAUSE_MS = 10_000;
const PAUSES_MAX = 6;
const PAUSE_FACTOR = 50;
const refreshEvents = new EventTarget();

/** Refetch all active queries. Call it after an action that may have changed their results. */
export const refreshQueries = () => refreshEvents.dispatchEvent(new Event("done"));

/**
 * Call `action` with `args`, and keep the result fresh. Returns `{data}` or `{error}`, or `{}` before the
 * first response. A falsy `action` disables the query.
 *
 * The query runs again when the JSON value of `changes` differs, on `refreshQueries`, when the tab becomes
 * visible, and periodically unless `pauseMs` is 0. It never overlaps itself or runs in a hidden tab.
 */
export function useQuery(action, args, changes, pauseMs = PAUSE_MS) {
  const queryKey = JSON.stringify([action, args]);
  const [state, setState] = useState({});
  const refetch = useRef(() => {});
  useEffect(() => {
    if (!action) {
      return setState({});
    }
    const controller = new AbortController();
    const { signal } = controller;
    let timer;
    let isInFlight = false;
    let isDue = false;
    const fetchResult = async () => {
      clearTimeout(timer);
      isDue = isInFlight; // If a request is in flight, fetch again as soon as it returns.
      if (isInFlight || document.hidden || signal.aborted) {
        return;
      }
      isInFlight = true;
      const startedAt = performance.now();
      const result = await callAction(action, args, { signal }).then(
        (data) => ({ data }),
        (error) => ({ error }),
      );
      isInFlight = false;
      if (signal.aborted) {
        return;
      }
      setState(result);
      const backoffMs = result.error
        ? 0
        : Math.min(PAUSES_MAX * pauseMs, PAUSE_FACTOR * (performance.now() - startedAt));
      if (isDue || pauseMs) {
        timer = setTimeout(fetchResult, isDue ? 0 : Math.max(pauseMs, backoffMs));
      }
    };
    refetch.current = fetchResult;
    refreshEvents.addEventListener("done", fetchResult, { signal });
    document.addEventListener("visibilitychange", fetchResult, { signal });
    return () => controller.abort();
  }, [queryKey]);
  useEffect(() => {
    refetch.current();
  }, [queryKey, JSON.stringify(changes)]);
  return action ? state : {};
}
