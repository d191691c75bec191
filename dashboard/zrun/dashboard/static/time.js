// A stacked chart of where the ranks' time goes, on the timeline's axis.

import { html } from "./html.js";
import { LEFT, RIGHT } from "./scale.js";
import { series } from "./store.js";
import { share } from "./format.js";

/** From the bottom up, so that the losses share a baseline. */
const PARTS = [
  ["data", "waiting for data"], ["ranks", "waiting for other ranks"], ["eval", "evaluation"], ["save", "saves"],
  ["zrun", "zrun"], ["hang", "hung or stalled"], ["unknown", "unknown"], ["rest", "computing and the rest"],
];
const HEIGHT = 64;
const TOP = 6;
const MIN_SHOWN = 0.005;

/** The spans within the scale, each with the seconds of its parts in the order of PARTS. A hang is a span of its own. */
function spansOf({ time: columns, hangs = [] }, scale) {
  const measured = (columns?.from_s ?? []).map((from, i) => ({ from, to: columns.to_s[i], seconds: PARTS.map(([name]) => columns[name]?.[i] ?? 0) }));
  const hung = hangs.map(([from, to]) => ({ from, to, seconds: PARTS.map(([name]) => (name === "hang" ? to - from : 0)) }));
  return [...measured, ...hung].filter(({ from, to, seconds }) => to > scale.from && from < scale.to && sum(seconds) > 0);
}

const sum = (numbers) => numbers.reduce((total, one) => total + one, 0);

/** One rectangle per span, for the part at `place`. */
function outline(spans, place, scale) {
  return spans.filter(({ seconds }) => seconds[place] > 0).map(({ from, to, seconds }) => {
    const y = (count) => (TOP + HEIGHT * (1 - sum(seconds.slice(0, count)) / sum(seconds))).toFixed(1);
    return `M${scale.x(from)} ${y(place)}V${y(place + 1)}H${scale.x(to)}V${y(place)}Z`;
  }).join("");
}

/** The share of all recorded time that the ranks have waited for data. */
export function dataShare() {
  const columns = series.value?.time;
  const whole = columns ? sum(PARTS.map(([name]) => sum(columns[name] ?? []))) : 0;
  return whole ? sum(columns.data) / whole : 0;
}

export function TimeChart({ scale }) {
  const spans = spansOf(series.value ?? {}, scale);
  if (!spans.length) return null;
  const seconds = PARTS.map((_, place) => sum(spans.map((one) => one.seconds[place])));
  const parts = PARTS.map(([name, label], place) => ({ name, label, place, part: seconds[place] / sum(seconds), unseen: series.value.time.unseen.includes(name) }));
  const listed = parts.filter(({ name, part, unseen }) => part >= MIN_SHOWN || unseen || name === "data");
  return html`<figure class="time-chart" aria-label="Where the time goes">
    <figcaption><ul class="legend">${listed.map(({ name, label, part, unseen }) => html`
      <li><i class=${`spot part-${name}`}></i>${label} <b>${unseen ? "unknown" : share(part, 0)}</b></li>`)}</ul></figcaption>
    <svg width=${scale.width} height=${TOP + HEIGHT + 8} aria-hidden="true">
      ${[[TOP, share(1, 0)], [TOP + HEIGHT, share(0, 0)]].map(([y, label]) => html`<line x1=${LEFT} x2=${scale.width - RIGHT} y1=${y} y2=${y} />
        <text x=${LEFT - 4} y=${y + 4} text-anchor="end">${label}</text>`)}
      ${parts.map(({ name, place }) => html`<path class=${`part-${name}`} d=${outline(spans, place, scale)} />`)}
    </svg></figure>`;
}
