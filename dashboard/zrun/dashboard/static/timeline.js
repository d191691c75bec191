// The timeline of attempts and incidents, with metric charts on the same axis.

import { parameter, setParameters } from "./address.js";
import { Charts } from "./charts.js";
import { html, useLayoutEffect, useRef, useState } from "./html.js";
import { LEFT, RIGHT, scaleOf } from "./scale.js";
import { address, now, over, jobHistory } from "./store.js";
import { TimeChart } from "./time.js";
import { clock, count, describeIncident, span } from "./format.js";

const TOP = 28;
const BAR = 30;
const FOOT = 22;
const ZOOMS = [["all", "All"], [3600, "Last hour"], [600, "Last 10 min"], [60, "Last minute"]];

export function Timeline({ usage }) {
  const box = useRef();
  const [width, setWidth] = useState(0);
  const [zoom] = ZOOMS.find(([seconds]) => String(seconds) === parameter("last")) ?? ZOOMS[0];
  useLayoutEffect(() => {
    const watch = new ResizeObserver(([{ contentRect }]) => setWidth(Math.floor(contentRect.width)));
    watch.observe(box.current);
    return () => watch.disconnect();
  }, []);
  const begin = jobHistory.value.submitted_at_s;
  const end = now.value.ended_at_s ?? now.value.now_s;
  const zooms = ZOOMS.filter(([seconds]) => seconds === "all" || seconds === zoom || end - begin > 1.5 * seconds);
  const from = zoom === "all" ? begin : Math.max(begin, end - zoom);
  const grain = 2 ** Math.ceil(Math.log2(Math.max(end - from, 1) / Math.max(width, 200))); // a pixel or two: no need to draw for less
  const scale = scaleOf(jobHistory.value, Math.floor(from / grain) * grain, Math.ceil(Math.max(end, from + 1) / grain) * grain, Math.max(width, 200));
  return html`<header><h2 id="story">${usage ? "Memory and GPUs" : "Timeline"}</h2><span class="dim">${count(jobHistory.value.attempts_total, "attempt")}, ${count(jobHistory.value.incidents_total, "incident")} in ${span(end - begin)}</span>
      ${zooms.length > 1 && html`<div class="choice" role="group" aria-label="Time shown">${zooms.map(([value, name]) => html`
        <button type="button" aria-pressed=${zoom === value} onClick=${() => setParameters({ last: value !== "all" && value })}>${name}</button>`)}</div>`}</header>
    <div class="timeline-chart" ref=${box}>${width > 0 && html`<${AttemptBars} scale=${scale} /><${Charts} scale=${scale} usage=${usage} />${!usage && html`<${TimeChart} scale=${scale} />`}`}</div>`;
}

function AttemptBars({ scale }) {
  const { attempts, incidents } = jobHistory.value;
  const height = TOP + BAR + FOOT;
  const above = incidents.length ? 0 : TOP - 4; // no pins, no room for them
  return html`<svg width=${scale.width} height=${height - above} viewBox=${`0 ${above} ${scale.width} ${height - above}`} role="group" aria-label="Attempts and incidents over time">
    ${scale.ticks.map((tick) => html`<g class="tick"><line x1=${tick.x} x2=${tick.x} y1=${TOP} y2=${height - FOOT + 5} />
      <text x=${tick.x} y=${height - 4} text-anchor="middle">${clock(tick.wall, tick.seconds)}</text></g>`)}
    <line class="ground" x1=${LEFT} x2=${scale.width - RIGHT} y1=${TOP + BAR / 2} y2=${TOP + BAR / 2} />
    ${attempts.map((one, index) => html`<${Bar} one=${one} next=${attempts[index + 1]} scale=${scale} />`)}
    ${pinsOf(incidents, scale).map((pin) => html`<${Pin} pin=${pin} />`)}
  </svg>`;
}

/** An attempt's bar: pale until its first step, then solid. */
function Bar({ one, next, scale }) {
  const end = one.ended_at_s ?? now.value.ended_at_s ?? now.value.now_s;
  if (end < scale.from || one.ordered_at_s > scale.to) return null;
  const [from, first, to] = [one.ordered_at_s, one.started_at_s ?? end, end].map(scale.x);
  const label = `attempt ${one.attempt}: ${one.outcome ?? "running"} after ${span(end - one.ordered_at_s)}`;
  const kind = one.outcome ?? (over.value ? "stopped" : "open");
  return html`<g class=${`attempt ${kind}`}><title>${label}</title>
    <rect class="starting" x=${from} y=${TOP} width=${Math.max(first - from, 1.5)} height=${BAR} rx="3" />
    ${first - from > 100 && html`<text class="soft" x=${from + 10} y=${TOP + BAR / 2 + 4}>starting, ${span((one.started_at_s ?? end) - one.ordered_at_s)}</text>`}
    ${one.started_at_s !== null && html`<rect class="training" x=${first} y=${TOP} width=${Math.max(to - first, 1.5)} height=${BAR} rx="3" />`}
    ${next && html`<rect class="down" x=${to} y=${TOP + BAR / 2 - 1} width=${Math.max(scale.x(next.ordered_at_s) - to, 0)} height="2" />`}
    ${to - first > 74 && one.started_at_s !== null && html`<text x=${first + 10} y=${TOP + BAR / 2 + 4}>attempt ${one.attempt}</text>`}</g>`;
}

/** Merges nearby incidents into one pin, and labels pins where there is space. */
function pinsOf(incidents, scale) {
  const pins = [];
  for (const one of incidents) {
    const at = scale.x(one.opened_at_s);
    if (one.opened_at_s < scale.from) continue;
    const last = pins.at(-1);
    if (last && at - last.x < 22) last.of.push(one);
    else pins.push({ x: at, of: [one] });
  }
  pins.forEach((pin, index) => {
    const after = (pins[index + 1]?.x ?? scale.width - RIGHT) - pin.x - 24;
    const before = pin.x - (pins[index - 1]?.x ?? LEFT) - 24;
    const [label] = describeIncident(pin.of.at(-1));
    const flipped = after < 150 && before > after + 150 && !pins[index - 1]?.text;
    const text = truncate(label, flipped ? before : after);
    pin.flipped = flipped;
    pin.text = text === label || text.length >= 18 ? text : "";
  });
  return pins;
}

const measuring = document.createElement("canvas").getContext("2d");

/** Truncates a pin's label to `maxWidth` pixels. It keeps whole words, so that voice control finds them in the link's name. */
function truncate(text, maxWidth) {
  measuring.font = `550 12px ${getComputedStyle(document.body).fontFamily}`;
  if (measuring.measureText(text).width <= maxWidth) return text;
  const words = text.slice(0, Math.ceil(Math.max(0, maxWidth) / 4)).split(" ").slice(0, -1);
  while (words.length > 0 && measuring.measureText(`${words.join(" ")}…`).width > maxWidth) words.pop();
  return words.length > 0 ? `${words.join(" ")}…` : "";
}

function Pin({ pin }) {
  const newest = pin.of.at(-1);
  const name = pin.of.length > 1 ? `incidents ${pin.of[0].id} to ${newest.id}, ${pin.of.length}×` : `incident ${newest.id}`;
  return html`<a class=${`pin-mark${newest.suspicion ? " warn" : ""}`} href=${address(now.value.job, "incidents", newest.id)} aria-label=${`${name}: ${describeIncident(newest)[0]}`}>
    <line x1=${pin.x} x2=${pin.x} y1="14" y2=${TOP + BAR + 5} /><rect x=${pin.x - 9} y="1" width="18" height="18" rx="9" />
    <text class="id" x=${pin.x} y="14" text-anchor="middle">${pin.of.length > 1 ? `${pin.of.length}×` : newest.id}</text>
    ${pin.text && html`<text class="words" x=${pin.x + (pin.flipped ? -14 : 14)} y="14" text-anchor=${pin.flipped ? "end" : "start"}>${` ${pin.text}`}</text>`}</a>`;
}
