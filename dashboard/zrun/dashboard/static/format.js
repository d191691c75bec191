// Formats numbers, times and text.

/** 0.0512 -> "51 ms", 75 -> "1m 15s" */
export function span(seconds) {
  if (seconds === null || seconds === undefined || !Number.isFinite(seconds)) return "–";
  if (seconds < 0.9995) return `${Math.round(seconds * 1000)} ms`;
  if (seconds < 9.95) return `${seconds.toFixed(1)} s`;
  if (seconds < 59.5) return `${Math.round(seconds)} s`;
  const whole = Math.round(seconds);
  const [d, h, m, s] = [Math.floor(whole / 86400), Math.floor(whole / 3600) % 24, Math.floor(whole / 60) % 60, whole % 60];
  if (d) return `${d}d ${h}h`;
  if (h) return `${h}h ${m}m`;
  return s && m < 10 ? `${m}m ${s}s` : `${m}m`;
}

export function size(bytes) {
  let value = bytes;
  for (const unit of ["B", "KiB", "MiB", "GiB", "TiB"]) {
    if (value < 1024 || unit === "TiB") return `${unit === "B" || value >= 100 ? Math.round(value) : value.toFixed(1)} ${unit}`;
    value /= 1024;
  }
  return "";
}

export function share(fraction, digits = 1) {
  return fraction === null || fraction === undefined ? "–" : `${(100 * fraction).toFixed(digits)} %`;
}

export const count = (n, one, many = `${one}s`) => `${number(n)} ${n === 1 ? one : many}`;

/** [0,1,2,5] -> "ranks 0–2, 5". `total` is the full count if the list is truncated. */
export function ranks(numbers, total = numbers.length) {
  const runs = [];
  for (const n of [...numbers].sort((a, b) => a - b)) {
    const last = runs.at(-1);
    if (last && last[1] === n - 1) last[1] = n;
    else runs.push([n, n]);
  }
  const shown = runs.slice(0, 12).map(([a, b]) => (a === b ? `${a}` : `${a}–${b}`)).join(", ");
  const more = runs.length > 12 || total > numbers.length ? ` … (${number(total)})` : "";
  return `${total === 1 ? "rank" : "ranks"} ${shown}${more}`;
}

const two = (n) => String(n).padStart(2, "0");

/** Local time of day. */
export function clock(when, seconds = true) {
  const at = new Date(when ?? NaN);
  if (Number.isNaN(at.getTime())) return "";
  return `${two(at.getHours())}:${two(at.getMinutes())}${seconds ? `:${two(at.getSeconds())}` : ""}`;
}

export function moment(when) {
  const at = new Date(when ?? NaN);
  return Number.isNaN(at.getTime()) ? "" : `${at.toLocaleDateString([], { day: "numeric", month: "short", year: "numeric" })} ${clock(at)}`;
}

export function ago(when) {
  const passed = (Date.now() - new Date(when ?? NaN).getTime()) / 1000;
  return Number.isFinite(passed) ? passed < 60 ? "just now" : `${span(passed).split(" ")[0]} ago` : "–";
}

// eslint-disable-next-line no-control-regex
const ESCAPES = /\x1b\[[0-9;?]*[ -/]*[@-~]|\x1b\][^\x07\x1b]*(\x07|\x1b\\)|[\x00-\x08\x0b-\x1f\x7f]/g;

/** Removes ANSI escapes and other control characters. */
export const plain = (text) => String(text ?? "").replace(ESCAPES, "");

/** Splits "rank 0: ValueError: … (data.py:10, step 6)" into [cause, location]. A hang's location may be in the middle. */
export function splitHeadline(headline) {
  const text = plain(headline);
  const found = /^(.+) \(([^()]*\b(?:steps? \d|batch |phase )[^()]*)\)$/s.exec(text);
  if (found) return [found[1], found[2]];
  const hang = /^(.+?) \((phase [^()]*)\)(; .+)$/s.exec(text);
  return hang ? [hang[1] + hang[3], hang[2]] : [text, ""];
}

/** Returns an incident's [cause, location]. The cause is the console's and the verdict's, which old runs have not stored. */
export function describeIncident(incident) {
  if (!incident.description) return splitHeadline(incident.headline);
  const cause = plain(incident.description);
  const line = incident.where && !cause.includes(incident.where) ? incident.where : "";
  const groups = incident.paths?.length > 0 ? incident.details : [];
  const parts = [[line, incident.position].filter(Boolean).join(", "), incident.waiting && `waiting: ${incident.waiting}`, ...groups];
  return [cause, plain(parts.filter(Boolean).join("; "))];
}

/** Removes the headline from a text that is displayed next to it. */
export function withoutHeadline(text, headline) {
  const rest = plain(text).replaceAll(plain(headline) || "\0", "").replace(/\(\s*\)/g, "").replace(/([:;,])(\s*[:;,])+/g, "$1");
  return rest.replace(/\s+/g, " ").replace(/^[\s:;,]+|[\s:;,]+$/g, "");
}

const COLOUR = /\x1b\[([0-9;]*)m/g; // eslint-disable-line no-control-regex

/** Splits a line into [text, class] by ANSI colour, keeping only the last state of a progress bar. */
export function colourSpans(line) {
  const text = line.slice(line.replace(/\r+$/, "").lastIndexOf("\r") + 1);
  const pieces = [];
  let [from, kind] = [0, ""];
  for (const found of text.matchAll(COLOUR)) {
    if (found.index > from) pieces.push([plain(text.slice(from, found.index)), kind]);
    const code = found[1].split(";").map(Number).findLast((n) => n === 0 || (n >= 30 && n < 38) || (n >= 90 && n < 98));
    kind = code === undefined ? kind : code === 0 ? "" : `ansi-${code % 10}`;
    from = found.index + found[0].length;
  }
  pieces.push([plain(text.slice(from)), kind]);
  return pieces;
}

/** Formats a metric with a readable number of digits. */
export function number(value) {
  if (typeof value !== "number") return String(value ?? "–");
  if (Number.isInteger(value) || (Math.abs(value) >= 1000 && Math.abs(value) < 1e12)) return Math.round(value).toLocaleString("en");
  return value.toPrecision(4).replace(/(\.\d*?)0+$/, "$1").replace(/\.$/, "");
}
