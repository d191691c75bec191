// Small charts of the loss, step time, other metrics, memory and GPUs, on the timeline's axis.

import { lastAddress } from "./address.js";
import { badLossIndex, chartsOf, line, pointsOf } from "./curves.js";
import { html, useEffect, useRef, useState } from "./html.js";
import { drawMarkers, drawRanges } from "./overlays.js";
import { LEFT, RIGHT } from "./scale.js";
import { jobHistory, series } from "./store.js";
import { number } from "./format.js";

const HEIGHT = 92;
const TICK_SPACE = 14; // a quarter of the plot, so that any range gets two ticks
const DEFAULT_CHARTS = 2;
export const FONT = "11px Inter, system-ui, sans-serif";
export const dark = matchMedia("(prefers-color-scheme: dark)");

/** With `usage`, the charts of memory and GPUs. Otherwise those by step. */
export function Charts({ scale, usage }) {
  const [all, showAll] = useState(false);
  const charts = series.value ? chartsOf(series.value).filter(({ table }) => (table === "usage") === Boolean(usage)) : [];
  if (!charts.length) return html`<p class="quiet-line">${usage ? "No use of memory or GPUs has been recorded." : "Step time and loss appear with the first steps."}</p>`;
  const rest = usage ? [] : charts.slice(DEFAULT_CHARTS);
  return html`${charts.slice(0, all || usage ? charts.length : DEFAULT_CHARTS).map((chart) => html`<${Strip} key=${chart.id} chart=${chart} scale=${scale} />`)}
    ${rest.length > 0 && html`<button type="button" class="more" onClick=${() => showAll(!all)}>${all ? "Fewer metrics" : `${rest.length} more: ${rest.slice(0, 4).map(({ label }) => label).join(", ")}${rest.length > 4 ? ", …" : ""}`}</button>`}`;
}

function Strip({ chart, scale }) {
  const box = useRef();
  const plot = useRef();
  const now = useRef();
  const [cursor, setCursor] = useState(null);
  const { columns, job, loss } = series.value;
  const points = pointsOf(series.value[chart.table], chart.name, false, 0);
  const markers = [
    ...jobHistory.value.incidents.map((incident) => ({ x: incident.opened_at_s })),
    ...(jobHistory.value.bad_losses ?? []).map((loss) => ({ x: columns.at_s[badLossIndex(columns, loss)] ?? loss.at_s })),
  ];
  now.current = { scale, markers, points };
  useEffect(() => {
    const make = () => {
      plot.current?.destroy();
      plot.current = new uPlot(plotOptions(chart, now, setCursor), line(now.current.points), box.current); // eslint-disable-line no-undef
    };
    make();
    dark.addEventListener("change", make);
    return () => {
      dark.removeEventListener("change", make);
      plot.current.destroy();
      plot.current = null;
    };
  }, []);
  useEffect(() => {
    const u = plot.current;
    if (u.width !== scale.width) u.setSize({ width: scale.width, height: HEIGHT });
    u.setData(line(points));
  }, [series.value, jobHistory.value, scale.width, scale.from, scale.to]);
  const isLastLoss = chart.id === loss?.name && !points[cursor];
  return html`<figure class="strip"><figcaption>${chart.label} ${isLastLoss ? html`<${LastLoss} loss=${loss} />` : html`<${Reading} point=${points[cursor] ?? points.at(-1)} format=${chart.format} isReported=${!chart.measured} />`}</figcaption>
    <a class="enlarge" href=${lastAddress(job, "charts", { metric: chart.id, other_metric: null, from: null, to: null })} aria-label=${`Enlarge ${chart.label}`}>Enlarge</a><div ref=${box}></div></figure>`;
}

/** The loss that `zrun status` and the list of jobs show. It is one rank's, while the curve is the mean of all. */
function LastLoss({ loss }) {
  const value = typeof loss.value === "string" ? html`<b class="bad">not finite</b>` : html`<b>${number(loss.value)}</b>`;
  return html`${value} at step ${number(loss.step)}${loss.rank !== undefined && `, from rank ${loss.rank}`}`;
}

/** A value always comes with its step, so that an old one cannot pass for the current one. */
function Reading({ point, format, isReported }) {
  const range = point.low < point.high && format(point.low) !== format(point.high) ? ` (${format(point.low)} to ${format(point.high)})` : "";
  return html`${point.nonFinite ? html`<b class="bad">not finite</b>` : html`${isReported && range && "mean "}<b>${point.y === null ? "–" : format(point.y)}</b>${range}`}${point.step !== undefined && ` at step ${number(point.step)}`}`;
}

function plotOptions(chart, now, onCursor) {
  const style = getComputedStyle(document.documentElement);
  const [ink, hair, curve, bad] = ["--dim", "--hair", chart.measured ? "--run" : "--curve", "--bad"].map((one) => colour(style.getPropertyValue(one)));
  return {
    width: now.current.scale.width, height: HEIGHT, padding: [26, RIGHT, 6, 0], legend: { show: false },
    scales: {
      x: { time: false, range: () => [now.current.scale.from, now.current.scale.to] },
      y: { range: () => yRange(visible(now.current.points, [now.current.scale.from, now.current.scale.to]), chart) },
    },
    axes: [
      { show: false },
      { size: LEFT, gap: 3, font: FONT, stroke: ink, ticks: { show: false, size: 0 }, grid: { stroke: hair, width: 1 }, space: TICK_SPACE, ...ticksFor(chart), values: (u, all) => all.map((one) => chart.format(one)) },
    ],
    series: [{}, { stroke: curve, width: 1.5, points: { show: (u) => u.data[0].length < 3 }, spanGaps: false }],
    cursor: { y: false, drag: { x: false, y: false }, sync: { key: "zrun" }, points: { size: 6 } },
    hooks: {
      setCursor: [(u) => onCursor(u.cursor.idx ?? null)],
      drawClear: [(u) => {
        drawMarkers(u, now.current.markers, bad);
        drawRanges(u, now.current.points, curve, bad);
      }],
    },
  };
}

/** Sizes get ticks at powers of two. */
export const ticksFor = ({ id }) => (/^usage:.*_bytes$/.test(id) ? { incrs: Array.from({ length: 50 }, (_, power) => 2 ** power) } : {});

/** Resolves light-dark() for use on a canvas. */
export function colour(value) {
  const found = /^\s*light-dark\(\s*([^,]+),\s*([^)]+)\)\s*$/.exec(value);
  return (found ? found[dark.matches ? 2 : 1] : value).trim();
}

/** The points with a value within the x range, or all with a value if there are none. While uPlot scales y, its own x range is still the old one. */
export function visible(points, [from, to]) {
  const valued = points.filter(({ y }) => y !== null);
  const within = valued.filter(({ x }) => x >= from && x <= to);
  return within.length ? within : valued;
}

/** The y range. Measurements start at zero, and outliers of the step time (such as a first step that compiles) are clipped. */
function yRange(points, chart) {
  if (!points.length || chart.id === "usage:gpu_utilization") return [0, 1];
  const highs = points.map(({ high }) => high).sort((a, b) => a - b);
  const low = Math.min(...points.map((point) => point.low));
  const usual = highs[Math.floor(0.98 * (highs.length - 1))];
  const top = chart.id === "step_s" && highs.length > 20 ? Math.min(highs.at(-1), 3 * usual) : highs.at(-1);
  const padding = (top - low) * 0.08 || Math.abs(top) * 0.1 || 1;
  return [chart.measured ? 0 : low - padding, top + padding];
}
