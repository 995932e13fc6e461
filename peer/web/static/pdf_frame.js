// Draws the pages of a PDF inside a sandboxed frame; see pdf_frame.py.
//
// The parent sends {bytes} once, and then {page} for each page to show. The frame sends {isReady} when it listens,
// {pages} when it has opened the file, and {hasFailed} if it cannot.

import { GlobalWorkerOptions, getDocument } from "./pdf.min.mjs";

const SIDE_PIXELS_MAX = 4096;

if (origin !== "null") {
  throw new Error("PDF files are opened only in a sandbox.");
}

/** Start the parser in a worker, so that a hostile file cannot freeze the tab. An opaque origin needs a blob URL for that. */
function startWorker() {
  const source = `import(${JSON.stringify(new URL("pdf.worker.min.mjs", import.meta.url))})`;
  const worker = new Worker(URL.createObjectURL(new Blob([source], { type: "text/javascript" })));
  return new Promise((resolve) => worker.addEventListener("message", () => resolve(worker), { once: true }));
}

let pdf;
let wantedPage;

async function draw(number) {
  wantedPage = number;
  const page = await pdf.getPage(number);
  const { width, height } = page.getViewport({ scale: 1 });
  const scale = Math.min((innerWidth * devicePixelRatio) / width, SIDE_PIXELS_MAX / Math.max(width, height));
  const viewport = page.getViewport({ scale });
  const canvas = Object.assign(document.createElement("canvas"), {
    width: viewport.width,
    height: viewport.height,
  });
  await page.render({ canvas, viewport }).promise;
  // A screen reader reads the content of a canvas instead of its pixels.
  canvas.textContent = (await page.getTextContent()).items.map((item) => item.str).join(" ");
  if (number === wantedPage) {
    document.body.replaceChildren(canvas);
    scrollTo(0, 0);
  }
}

async function handle({ bytes, page }) {
  if (bytes) {
    pdf = await getDocument({ data: bytes, wasmUrl: new URL(".", import.meta.url).href }).promise;
    parent.postMessage({ pages: pdf.numPages }, "*");
  } else if (page) {
    await draw(page);
  }
}

GlobalWorkerOptions.workerPort = await startWorker();
addEventListener("message", ({ source, data }) => {
  if (source === parent) {
    handle(data).catch(() => parent.postMessage({ hasFailed: true }, "*"));
  }
});
parent.postMessage({ isReady: true }, "*");
