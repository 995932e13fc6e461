// Work on one or many files, such as sharing 300. Its progress and its errors show at the top of every view.

import { html, useEffect, useState } from "/preact.js";
import { Trouble, counted } from "/parts.js";

const FAILURES_SHOWN = 3;
const jobs = new Set();
let show = () => {};

function end(job) {
  jobs.delete(job);
  show();
}

/** Do `work(item, onProgress)` for one item after the other. Items have a `name`. One that fails does not stop the others.
 * Returns whether all were done. */
export async function runJob(doing, items, work) {
  const job = { doing, count: items.length, done: 0, part: 0, name: "", failures: [], isRunning: true };
  jobs.add(job);
  for (const item of items) {
    if (!job.isRunning) break;
    Object.assign(job, { name: item.name, part: 0 });
    show();
    try {
      await work(item, (part) => { job.part = part; show(); });
    } catch (error) {
      job.failures.push({ name: item.name, error });
      if (error.code === "peer-silent") break;
    }
    job.done += 1;
  }
  job.isRunning = false;
  if (job.failures.length) show();
  else end(job);
  return job.done === job.count && !job.failures.length;
}

/** Do one thing to an item, and show its error, if any. */
export const attempt = (doing, item, work) => runJob(doing, [item], work);

function summary({ count, done, failures }) {
  if (count === 1) return failures[0].error;
  const details = failures.slice(0, FAILURES_SHOWN).map(({ name, error }) => `${name}: ${error.message}`);
  const untried = count - done > 1 ? ` The last ${count - done - 1} were not tried.` : "";
  return { ...failures[0].error, message: `It failed for ${failures.length} of ${counted(count, "file")}.${untried}`, details };
}

export function Jobs() {
  const [, setRevision] = useState(0);
  useEffect(() => {
    show = () => setRevision((before) => before + 1);
    // The tab does the work, so the browser asks before it is closed.
    addEventListener("beforeunload", (event) => [...jobs].some((job) => job.isRunning && job.count > 1) && event.preventDefault());
  }, []);
  return [...jobs].map((job) => {
    if (!job.isRunning) return job.failures.length > 0 && html`<${Trouble} error=${summary(job)} onClose=${() => end(job)}/>`;
    return html`<div class="note job" role="status">
      <span class="grow">${job.doing} ${job.count > 1
        && html`<strong>${job.done + 1} of ${job.count}</strong>: `}<bdi>${job.name}</bdi></span>
      <progress value=${job.done + job.part} max=${job.count} aria-label=${job.doing}></progress>
      ${job.count > 1 && html`<button class="small" onClick=${() => { job.isRunning = false; show(); }}>Stop</button>`}</div>`;
  });
}
