// Batch jobs that run in the browser tab, such as uploading 300 files. Any module can start one with
// `runJob`. The `Jobs` component shows their progress and errors at the top of every view.

import { html, useEffect, useState } from "/preact.js";
import { ErrorNote } from "/components.js";
import { pluralize } from "/format.js";

const FAILURES_SHOWN = 3;
const jobs = new Set();

/** Re-renders the `Jobs` component once it is mounted. */
let rerender = () => {};

function removeJob(job) {
  jobs.delete(job);
  rerender();
}

/**
 * Call `work(item, onProgress)` for each item in sequence, and return whether all of them succeeded.
 *
 * `label` describes the job, such as "Adding". Each item needs a `name`, and `onProgress` takes a fraction
 * from 0 to 1. A failed item does not stop the job, unless the daemon is unreachable.
 */
export async function runJob(label, items, work) {
  const job = { label, count: items.length, done: 0, part: 0, name: "", failures: [], isRunning: true };
  jobs.add(job);
  for (const item of items) {
    if (!job.isRunning) {
      break;
    }
    Object.assign(job, { name: item.name, part: 0 });
    rerender();
    try {
      await work(item, (fraction) => {
        job.part = fraction;
        rerender();
      });
    } catch (error) {
      job.failures.push({ name: item.name, error });
      if (error.code === "peer-silent") {
        break;
      }
    }
    job.done += 1;
  }
  job.isRunning = false;
  if (job.failures.length) {
    rerender();
  } else {
    removeJob(job);
  }
  return job.done === job.count && !job.failures.length;
}

/** Run a job with a single item, so that its error is displayed. */
export const runSingleJob = (label, item, work) => runJob(label, [item], work);

function summarizeFailures({ count, done, failures }) {
  if (count === 1) {
    return failures[0].error;
  }
  const details = failures.slice(0, FAILURES_SHOWN).map(({ name, error }) => `${name}: ${error.message}`);
  const untried = count - done > 1 ? ` The last ${count - done - 1} were not attempted.` : "";
  return {
    ...failures[0].error,
    message: `Failed for ${failures.length} of ${pluralize(count, "file")}.${untried}`,
    details,
  };
}

export function Jobs() {
  const [, setRevision] = useState(0);
  useEffect(() => {
    rerender = () => setRevision((before) => before + 1);
    // Closing the tab would abort a batch, so have the browser ask for confirmation.
    addEventListener("beforeunload", (event) => {
      if ([...jobs].some((job) => job.isRunning && job.count > 1)) {
        event.preventDefault();
      }
    });
  }, []);
  return [...jobs].map((job) => {
    if (!job.isRunning) {
      return (
        job.failures.length > 0 &&
        html`<${ErrorNote} error=${summarizeFailures(job)} onClose=${() => removeJob(job)}/>`
      );
    }
    return html`<div class="note job" role="status">
      <span class="grow">${job.label} ${
        job.count > 1 && html`<strong>${job.done + 1} of ${job.count}</strong>: `
      }<bdi>${job.name}</bdi></span>
      <progress value=${job.done + job.part} max=${job.count} aria-label=${job.label}></progress>
      ${
        job.count > 1 &&
        html`<button class="small" onClick=${() => {
          job.isRunning = false;
          rerender();
        }}>Stop</button>`
      }</div>`;
  });
}
