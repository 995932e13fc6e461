// Browsing pictures: a file table that can switch to a grid of thumbnails, and the previous and next buttons
// of a preview. See table.js for sources, and sources.js for their items.
//
// Shares have no stored thumbnails. The browser fetches each visible picture as a preview, and scales it down.

import { html, useEffect, useRef, useState } from "/preact.js";
import { callAction, createLimiter, runSlowRequest } from "/api.js";
import { Icon, iconOf } from "/components.js";
import { PICTURE_BYTES_MAX } from "/preview.js";
import { versionRef } from "/routes.js";
import { Table } from "/table.js";

const LAYOUT_KEY = "trimaran-layout";
const SAMPLE_ROWS = 100; // The first rows decide whether a folder consists of pictures.
const PICTURES_MIN = 4;
const THUMBNAIL_PX = { width: 320, height: 240 };
const THUMBNAILS_MAX = 200; // The cache then takes about 60 MB.
const FETCH_DELAY_MS = 150; // Tiles that only scroll past are not fetched.

const isPicture = (item) => item.kind === "file" && /\.(avif|bmp|gif|jpe?g|png|webp)$/i.test(item.name);

const thumbnails = new Map(); // Canvases by content hash, oldest first.
const runFetch = createLimiter(2); // This leaves a connection for listings and previews.

/** Fetch a picture, and return a canvas with its centre. Rejects if it is unavailable or not a picture. */
async function fetchThumbnail(shared, signal) {
  const { address } = await callAction("ui.preview", { shared }, { signal, isOnce: true });
  const blob = await runSlowRequest(async () => (await fetch(address, { signal })).blob());
  const picture = await createImageBitmap(blob);
  const canvas = Object.assign(document.createElement("canvas"), THUMBNAIL_PX);
  const scale = Math.max(canvas.width / picture.width, canvas.height / picture.height);
  const [width, height] = [picture.width * scale, picture.height * scale];
  const context = Object.assign(canvas.getContext("2d"), { imageSmoothingQuality: "high" });
  context.drawImage(picture, (canvas.width - width) / 2, (canvas.height - height) / 2, width, height);
  picture.close();
  return canvas;
}

/** A picture's thumbnail. The file's icon stands in while it loads, and if there is none. */
function Thumbnail({ item }) {
  const canvas = useRef();
  const hash = item.entry?.file_hash || item.file.manifest_id;
  const [drawnHash, setDrawnHash] = useState(null);
  useEffect(() => {
    if (!isPicture(item) || item.size > PICTURE_BYTES_MAX) {
      return;
    }
    const controller = new AbortController();
    const draw = async () => {
      const shared = versionRef(item.file, item.entry?.path);
      const thumbnail =
        thumbnails.get(hash) ?? (await runFetch(() => fetchThumbnail(shared, controller.signal), true));
      thumbnails.set(hash, thumbnail);
      if (thumbnails.size > THUMBNAILS_MAX) {
        thumbnails.delete(thumbnails.keys().next().value);
      }
      controller.signal.throwIfAborted();
      const context = Object.assign(canvas.current.getContext("2d"), { globalCompositeOperation: "copy" });
      context.drawImage(thumbnail, 0, 0);
      setDrawnHash(hash);
    };
    // Errors are not shown here. Opening the file explains them.
    const timer = setTimeout(() => draw().catch(() => {}), thumbnails.has(hash) ? 0 : FETCH_DELAY_MS);
    return () => {
      clearTimeout(timer);
      controller.abort();
    };
  }, [hash, item.file.seeders > 0]);
  return html`<td class="thumbnail" aria-hidden="true">${drawnHash !== hash && html`<${Icon} name=${iconOf(item)}/>`}
    <canvas ref=${canvas} ...${THUMBNAIL_PX} hidden=${drawnHash !== hash}></canvas></td>`;
}

/**
 * A `Table` that starts as a grid if it lists mostly pictures. The user's own choice applies to all folders
 * with pictures. `sourceRef` receives the current source, for `Stepper`.
 */
export function FileTable({ sourceRef, ...table }) {
  sourceRef.current = table.source;
  const [chosen, setChosen] = useState(localStorage.getItem(LAYOUT_KEY));
  const sample = Array.from({ length: SAMPLE_ROWS }, (_, index) => table.source.at(index)).filter(Boolean);
  const pictures = sample.filter(isPicture).length;
  // Both values are kept, so that the layout does not change while files arrive or the first rows are evicted.
  const seen = useRef({}).current;
  seen.hasPictures ||= pictures > 0;
  if (sample.length) {
    seen.layout ??= pictures >= PICTURES_MIN && 2 * pictures > sample.length ? "grid" : "list";
  }
  const layout = seen.hasPictures ? (chosen ?? seen.layout) : "list";
  const button = (name, text) => {
    const choose = () => {
      localStorage.setItem(LAYOUT_KEY, name);
      setChosen(name);
    };
    return html`<button class="plain" aria-pressed=${layout === name} onClick=${choose}>${text}</button>`;
  };
  return html`<${Table} ...${table} thumbnail=${layout === "grid" ? (item) => html`<${Thumbnail} item=${item}/>` : null}/>
    ${
      seen.hasPictures &&
      !table.selection?.count &&
      html`<div class="layouts" role="group" aria-label="Layout">${button("list", "List")}${button("grid", "Grid")}</div>`
    }`;
}

/** Return the nearest file after (1) or before (-1) the item with this key. The list wraps around. */
async function neighbour(source, key, direction) {
  let start = 0;
  while (start < source.total && source.at(start)?.key !== key) {
    start += 1;
  }
  for (let distance = 1; distance < source.total; distance += 1) {
    const index = (start + direction * distance + source.total) % source.total;
    const item = source.at(index) ?? (await source.load(index, index + 1))[0];
    if (!item || item.kind === "file") {
      return item;
    }
  }
}

/** Buttons and arrow keys that open the previous or next file of the listing in `sourceRef`. */
export function Stepper({ item, sourceRef, onOpen }) {
  const element = useRef();
  const step = async (direction) => {
    const next = await neighbour(sourceRef.current, item.key, direction);
    if (next && element.current) {
      onOpen(next);
    }
  };
  useEffect(() => {
    const handleKey = (event) => {
      const direction = { ArrowLeft: -1, ArrowRight: 1 }[event.key];
      // Players, fields and other dialogs use the arrow keys themselves, and Alt+Left is the browser's Back.
      const owner = event.target.closest("audio, video, input, dialog");
      if (direction && !event.altKey && !event.metaKey && (!owner || owner.contains(element.current))) {
        step(direction);
      }
    };
    addEventListener("keydown", handleKey);
    return () => removeEventListener("keydown", handleKey);
  });
  const button = (direction, icon, label) =>
    html`<button class="plain" aria-label=${label} title=${label} onClick=${() => step(direction)}><${Icon} name=${icon}/></button>`;
  return html`<span class="stepper" ref=${element}>${button(-1, "left", "Previous file")}${button(1, "right", "Next file")}</span>`;
}
