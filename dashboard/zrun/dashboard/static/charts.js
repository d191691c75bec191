// Charts of step time, loss and other reported metrics, on the timeline's axis.

import { metricLabel, metricNames } from "./curves.js";
import { html, useEffect, useRef, useState } from "./html.js";
import { LEFT, RIGHT } from "./scale.js";
import { address, jobHistory, series } from "./store.js";
import { number, span } from "./format.js";

const HEIGHT = 92;
const DEFAULT_CHARTS = 2;
export const FONT = "11px Inter, system-ui, sans-serif";
export const dark = matchMedia("(prefers-color-scheme: dark)");

export function Charts({ scale }) {
  const [all, showAll] = useState(false);
  const [point, setPoint] = useState(null);
  const columns = series.value?.columns;
  if (!columns?.at_s.length) return html`<p class="quiet-line">Step time and loss appear with the first steps.</p>`;
  const names = metricNames(columns);
  return html`${names.slice(0, all ? names.length : DEFAULT_CHARTS).map((name) => html`<${Strip} key=${name} name=${name} scale=${scale} point=${point} onPoint=${setPoint} />`)}
    ${names.length > DEFAULT_CHARTS && html`<button type="button" class="more" onClick=${() => showAll(!all)}>${all ? "Fewer metrics" : `${names.length - DEFAULT_CHARTS} more: ${names.slice(DEFAULT_CHARTS, DEFAULT_CHARTS + 4).join(", ")}`}</button>`}`;
}

function Strip({ name, scale, point, onPoint }) {
  const box = useRef();
  const plot = useRef();
  const now = useRef();
  now.current = { scale, incidents: jobHistory.value.incidents };
  const { columns } = series.value;
  const format = name === "step_s" ? span : number;
  const data = [columns.at_s, columns[name].map((one, i) => (i && columns.attempt[i] !== columns.attempt[i - 1] ? null : one))]; // break the line between attempts
  useEffect(() => {
    const make = () => {
      plot.current?.destroy();
      plot.current = new uPlot(plotOptions(name, now, format, onPoint), data, box.current); // eslint-disable-line no-undef
    };
    make();
    dark.addEventListener("change", make);
    return () => {
      dark.removeEventListener("change", make);
      plot.current.destroy();
      plot.current = null;
    };
  }, [name]);
  useEffect(() => {
    const u = plot.current;
    if (u.width !== scale.width) u.setSize({ width: scale.width, height: HEIGHT });
    u.setData(data);
  }, [series.value, scale.width, scale.from, scale.to]);
  const at = point !== null && point < columns.at_s.length ? point : columns.at_s.length - 1;
  const value = columns[name][at] ?? (point === null ? columns[name].findLast((one) => one !== null) : null);
  return html`<figure class="strip"><figcaption>${metricLabel(name)} <b>${value === null ? "–" : format(value)}</b>${point !== null && html`<span> at step ${number(columns.step[at])}</span>`}</figcaption>
    <a class="enlarge" href=${`${address(series.value.job, "charts")}?metric=${encodeURIComponent(name)}`} aria-label=${`Enlarge ${metricLabel(name)}`}>Enlarge</a><div ref=${box}></div></figure>`;
}

function plotOptions(name, now, format, onPoint) {
  const style = getComputedStyle(document.documentElement);
  const [ink, line, curve, bad] = ["--dim", "--hair", name === "step_s" ? "--run" : "--curve", "--bad"].map((one) => style.getPropertyValue(one));
  return {
    width: now.current.scale.width, height: HEIGHT, padding: [26, RIGHT, 6, 0], legend: { show: false },
    scales: {
      x: { time: false, range: () => [now.current.scale.from, now.current.scale.to] },
      y: { range: (u, low, high) => yRange(u, low, high, name === "step_s") },
    },
    axes: [
      { show: false },
      { size: LEFT, gap: 6, font: FONT, stroke: colour(ink), ticks: { show: false }, grid: { stroke: colour(line), width: 1 }, space: 24, values: (u, all) => all.map((one) => format(one)) },
    ],
    series: [{}, { stroke: colour(curve), width: 1.5, points: { show: (u) => u.data[0].length < 3 }, spanGaps: false }],
    cursor: { y: false, drag: { x: false, y: false }, sync: { key: "zrun" }, points: { size: 6 } },
    hooks: {
      setCursor: [(u) => onPoint(u.cursor.idx ?? null)],
      drawClear: [(u) => drawMarkers(u, now.current.incidents.map((incident) => ({ x: incident.opened_at_s })), colour(bad))],
    },
  };
}

/** Resolves light-dark() for use on a canvas. */
export function colour(value) {
  const found = /^\s*light-dark\(\s*([^,]+),\s*([^)]+)\)\s*$/.exec(value);
  return (found ? found[dark.matches ? 2 : 1] : value).trim();
}

/** The y range. Times start at zero, and outliers (such as a first step that compiles) are clipped. */
function yRange(u, low, high, fromZero) {
  if (low === null) return [0, 1];
  const seen = u.data[1].filter((one) => one !== null).sort((a, b) => a - b);
  const usual = seen[Math.floor(0.98 * (seen.length - 1))];
  const top = fromZero && seen.length > 20 ? Math.min(high, 3 * usual) : high;
  const padding = (top - low) * 0.08 || Math.abs(top) * 0.1 || 1;
  return [fromZero ? 0 : low - padding, top + padding];
}

/** Draws a vertical line at each marker's x, with its id above if it has one. */
export function drawMarkers(u, markers, stroke) {
  const { ctx, bbox } = u;
  ctx.save();
  Object.assign(ctx, { strokeStyle: stroke, fillStyle: stroke, lineWidth: 1, textAlign: "center", textBaseline: "bottom", font: `bold ${11 * devicePixelRatio}px sans-serif` });
  ctx.setLineDash([3, 3]);
  ctx.beginPath();
  let labelledAt = -Infinity;
  for (const marker of markers.filter(({ x }) => x >= u.scales.x.min && x <= u.scales.x.max)) {
    const x = Math.round(u.valToPos(marker.x, "x", true)) + 0.5;
    ctx.moveTo(x, bbox.top);
    ctx.lineTo(x, bbox.top + bbox.height);
    if (marker.id && Math.abs(x - labelledAt) > 16 * devicePixelRatio) {
      ctx.fillText(marker.id, x, bbox.top - 3);
      labelledAt = x;
    }
  }
  ctx.globalAlpha = 0.55;
  ctx.stroke();
  ctx.restore();
}
