// Lays out and draws thousands of rank cells on one canvas.

import { CELLS, UNHEALTHY } from "./marks.js";

const MOST_HIGH = 300;
const LEAST_UNWELL = 10;
const CALM = 0.5;

/** base64 -> bytes */
export function bytes(text) {
  if (Uint8Array.fromBase64) return Uint8Array.fromBase64(text);
  const raw = atob(text);
  const found = new Uint8Array(raw.length);
  for (let i = 0; i < raw.length; i += 1) found[i] = raw.charCodeAt(i);
  return found;
}

/** [[first rank, ranks of each, nodes], …] -> [[first rank, ranks], …], one for each node */
export const nodesOf = (layout) => layout.flatMap(([first, ranks, nodes]) => Array.from({ length: nodes }, (_, n) => [first + n * ranks, ranks]));

/** Reduces per-rank bytes to each node's maximum: the worst state or the longest wait. */
export function byNode(values, nodes) {
  const found = new Uint8Array(nodes.length);
  nodes.forEach(([first, ranks], node) => {
    for (let at = first; at < first + ranks; at += 1) if (values[at] > found[node]) found[node] = values[at];
  });
  return found;
}

/** The largest cells with which `count` of them fit; `group` of them (a node's ranks) stay together. */
export function layout(count, width, group) {
  for (let pitch = 26; ; pitch -= 1) {
    const gap = pitch > 5 && group > 1 && group < 33 ? Math.ceil(pitch / 4) : 0;
    const wide = group > 1 && group < 33 ? group : 1;
    const groups = Math.max(1, Math.floor((width + gap) / (wide * pitch + gap)));
    const rows = Math.ceil(count / (groups * wide));
    if (rows * pitch <= MOST_HIGH || pitch <= 4) return { pitch, gap, wide, columns: groups * wide, rows, height: rows * pitch };
  }
}

export function placeOf(index, { pitch, gap, wide, columns }) {
  const column = index % columns;
  return [column * pitch + Math.floor(column / wide) * gap, Math.floor(index / columns) * pitch];
}

export function indexAt(x, y, { pitch, gap, wide, columns }, count) {
  const group = Math.floor(x / (wide * pitch + gap));
  const column = group * wide + Math.min(wide - 1, Math.floor((x - group * (wide * pitch + gap)) / pitch));
  const index = Math.floor(y / pitch) * columns + column;
  return column >= 0 && column < columns && index >= 0 && index < count ? index : null;
}

/**
 * Draws what changed since `before`, this function's previous result; null redraws everything.
 * Unhealthy cells are enlarged. `waits` tints the cells, unless null. `colours` maps state names to CSS colours.
 */
export function paint(canvas, cells, waits, place, colours, before) {
  const ratio = devicePixelRatio || 1;
  const [width, height] = [canvas.clientWidth, place.height].map((one) => Math.round(one * ratio));
  const same = before && before.place === place && before.colours === colours && Boolean(before.waits) === Boolean(waits) && canvas.width === width && canvas.height === height;
  if (canvas.width !== width || canvas.height !== height) [canvas.width, canvas.height] = [width, height];
  const ctx = canvas.getContext("2d");
  ctx.setTransform(ratio, 0, 0, ratio, 0, 0);
  if (!same) ctx.clearRect(0, 0, width, height);
  const size = place.pitch - (place.pitch > 8 ? 3 : place.pitch > 5 ? 2 : 1);
  const unhealthy = [];
  for (let i = 0; i < cells.length; i += 1) {
    if (cells[i] >= UNHEALTHY) unhealthy.push(i);
    if (same && cells[i] === before.cells[i] && (!waits || waits[i] >> 4 === before.waits[i] >> 4) && !before.over.has(i)) continue;
    const [x, y] = placeOf(i, place);
    if (same) ctx.clearRect(x, y, place.pitch, place.pitch);
    if (cells[i] < UNHEALTHY) mark(ctx, cells[i], x, y, size, colours, waits ? 0.12 + (0.88 * (waits[i] | 15)) / 255 : 0);
  }
  const large = unhealthy.length <= cells.length / 20 ? Math.max(size, LEAST_UNWELL) : size;
  const reach = large > size ? Math.ceil(((large - size) / 2 + 1.5) / place.pitch) : 0;
  const over = new Set(); // cells overlapped by an enlarged one
  for (const i of unhealthy) {
    const [x, y] = placeOf(i, place).map((at) => at - (large - size) / 2);
    ctx.clearRect(x - 1.5, y - 1.5, large + 3, large + 3);
    mark(ctx, cells[i], x, y, large, colours, 0);
    for (let row = -reach; row <= reach; row += 1) for (let step = -reach; step <= reach; step += 1) over.add(i + row * place.columns + step);
  }
  return { cells, waits, place, colours, over };
}

function mark(ctx, cell, x, y, size, colours, tint) {
  const [name] = CELLS[cell];
  ctx.fillStyle = ctx.strokeStyle = colours[name];
  ctx.globalAlpha = tint || (name === "step" ? CALM : 1);
  if (name === "step") ctx.fillRect(x, y, size, size);
  else {
    ctx.lineWidth = Math.max(1.5, size / 6);
    draw(ctx, name, x, y, size);
  }
  ctx.globalAlpha = 1;
}

function draw(ctx, name, x, y, s) {
  const line = (...points) => {
    ctx.beginPath();
    for (let i = 0; i < points.length; i += 4) {
      ctx.moveTo(x + points[i] * s, y + points[i + 1] * s);
      ctx.lineTo(x + points[i + 2] * s, y + points[i + 3] * s);
    }
    ctx.stroke();
  };
  const inner = ctx.lineWidth / 2;
  switch (name) {
    case "absent": ctx.fillRect(x + 0.35 * s, y + 0.35 * s, 0.3 * s, 0.3 * s); break;
    case "starting": ctx.strokeRect(x + inner, y + inner, s - 2 * inner, s - 2 * inner); break;
    case "eval": ctx.fillRect(x, y, s, 0.45 * s); ctx.fillRect(x, y + 0.6 * s, s, 0.4 * s); break;
    case "save": ctx.strokeRect(x + inner, y + inner, s - 2 * inner, s - 2 * inner); ctx.fillRect(x, y + 0.5 * s, s, 0.5 * s); break;
    case "own": ctx.beginPath(); ctx.moveTo(x + s / 2, y); ctx.lineTo(x + s, y + s / 2); ctx.lineTo(x + s / 2, y + s); ctx.lineTo(x, y + s / 2); ctx.fill(); break;
    case "finished": s > 7 ? line(0.1, 0.55, 0.4, 0.85, 0.4, 0.85, 0.95, 0.2) : ctx.fillRect(x, y + 0.5 * s, s, 0.5 * s); break;
    case "stopped": line(0.3, 0, 0.3, 1, 0.7, 0, 0.7, 1); break;
    case "silent": ctx.beginPath(); ctx.arc(x + s / 2, y + s / 2, s / 2 - inner, 0, 7); ctx.stroke(); break;
    case "suspect": line(0, 1, 1, 0); break;
    case "failed": line(0, 0, 1, 1, 0, 1, 1, 0); break;
    default: ctx.fillRect(x, y, s, s);
  }
}
