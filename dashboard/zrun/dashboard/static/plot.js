// The large chart. Only its points, smoothing, markers and range may change; for anything else, give it a new key.
/* global uPlot */

import { colour, dark, FONT, ticksFor, visible } from "./charts.js";
import { line } from "./curves.js";
import { html, useLayoutEffect, useRef } from "./html.js";
import { drawMarkers, drawRanges, LABEL_HEIGHT } from "./overlays.js";
import { TICK_INTERVALS } from "./scale.js";
import { number } from "./format.js";

const STEP_INTERVALS = Array.from({ length: 12 }, (_, power) => [1, 2, 5].map((factor) => factor * 10 ** power)).flat();
const NULL_EXPAND = 2; // for uPlot.join: a run's gap extends over the other run's samples within it

export function Plot(props) {
  const box = useRef();
  const plot = useRef();
  const latest = useRef();
  latest.current = props;
  useLayoutEffect(() => {
    const size = () => ({ width: box.current.clientWidth, height: Math.max(280, Math.round(innerHeight * 0.5)) });
    const create = () => {
      plot.current?.destroy();
      plot.current = new uPlot({ ...size(), ...plotOptions(latest) }, alignedData(latest.current), box.current);
    };
    const resize = () => plot.current.setSize(size());
    create();
    resize(); // the chart may have made a scroll bar appear
    dark.addEventListener("change", create);
    addEventListener("resize", resize);
    return () => {
      dark.removeEventListener("change", create);
      removeEventListener("resize", resize);
      plot.current.destroy();
    };
  }, []);
  useLayoutEffect(() => { plot.current.setData(alignedData(props)); });
  return html`<div class="plot" ref=${box} onDblClick=${props.onReset}></div>`;
}

function alignedData({ runs, smoothing, log }) {
  const tables = runs.map(({ points }) => line(points, smoothing)).map(([xs, ys]) => [xs, ys.map((y) => (log && y <= 0 ? null : y))]);
  return uPlot.join(tables, tables.map((columns) => columns.map(() => NULL_EXPAND)));
}

function plotOptions(latest) {
  const { runs, log, byStep, formatX, formatY } = latest.current;
  const [{ chart }] = runs;
  const label = (run) => (run.chart && runs.some((one) => one.chart && one.chart.id !== chart.id) ? `${run.job}, ${run.chart.label}` : run.job);
  const style = getComputedStyle(document.documentElement);
  const [text, grid, marker, ...strokes] = ["--dim", "--hair", "--bad", "--curve", "--good"].map((name) => colour(style.getPropertyValue(name)));
  const axis = (format) => ({ font: FONT, stroke: text, ticks: { show: false }, grid: { stroke: grid, width: 1 }, values: (u, ticks) => ticks.map((tick) => (tick === null ? "" : format(tick))) });
  return {
    padding: [6 + LABEL_HEIGHT * runs.length, 24, 0, 0],
    scales: { x: { time: false, range: () => latest.current.range }, y: { distr: log ? 3 : 1, range: () => yRange(visible(latest.current.runs.flatMap(({ points }) => points), latest.current.range), log) } },
    axes: [{ ...axis(formatX), size: 30, space: 80, incrs: byStep ? STEP_INTERVALS : TICK_INTERVALS }, { ...axis(formatY), size: 70, space: 36, ...ticksFor(chart), ...(log && { splits: logTicks, filter: (u, ticks) => ticks }) }],
    series: [
      { label: byStep ? "step" : "time", value: (u, x) => (typeof x === "number" ? formatX(x) : "–") },
      ...runs.map((run, i) => ({ label: label(run), stroke: strokes[i], dash: i ? [6, 3] : [], width: 1.5, value: (u, y, _, at) => readout(latest.current, i, y, u.data[0][at], u.data[0][u.cursor.idx]) })),
    ],
    cursor: { y: false, drag: { x: true, y: false, setScale: false, dist: 4 }, dataIdx: nearestSample },
    hooks: {
      drawAxes: [(u) => latest.current.runs.forEach(({ points }, i) => drawRanges(u, points, strokes[i], marker, latest.current.smoothing > 0))],
      draw: [(u) => latest.current.runs.forEach(({ markers }, i) => drawMarkers(u, markers ?? [], runs.length > 1 ? strokes[i] : marker, i))],
      setSelect: [(u) => {
        const { left, width } = u.select;
        u.setSelect({ width: 0, height: 0 }, false);
        latest.current.onZoom(u.posToVal(left, "x"), u.posToVal(left + width, "x"));
      }],
    },
  };
}

/** A run's value in the legend, with all that makes it differ from what the script reported at the cursor. */
function readout({ runs, smoothing, byStep, formatX, formatY }, index, y, x, cursorX) {
  const point = runs[index].points.find((one) => one.x === x);
  if (typeof y !== "number" || !point) return "–";
  const isMean = point.low < point.high;
  const notes = point.since < point.step ? [`${isMean ? "mean of" : "in"} steps ${number(point.since)}–${number(point.step)}`]
    : [isMean && "mean", x !== cursorX && `at ${byStep ? "step " : ""}${formatX(x)}`];
  const said = [smoothing > 0 && "smoothed", ...notes].filter(Boolean).join(", ");
  return said ? `${formatY(y)} (${said})` : formatY(y);
}

/** The range includes the extremes, so that neither downsampling nor smoothing hides a spike. */
function yRange(points, log) {
  const values = points.flatMap(({ low, y, high }) => [low, y, high]).filter((value) => !log || value > 0);
  if (!values.length) return [1, 10];
  const [low, high] = [Math.min(...values), Math.max(...values)];
  return log ? [low / 1.05, high * 1.05] : uPlot.rangeNum(low, high, 0.1, true);
}

/** Round values, about evenly spaced. uPlot's own log ticks need a range of whole decades, which defeats zooming. */
function logTicks(u, axis, low, high) {
  const digits = high / low > 10 ? 1 : high / low > 2 ? 2 : 3;
  const ticks = Array.from({ length: 9 }, (_, i) => Number((low * (high / low) ** (i / 8)).toPrecision(digits)));
  return [...new Set(ticks)].filter((tick) => tick >= low && tick <= high);
}

/** Two runs are sampled at different steps, so the legend shows the nearest sample within each run's extent. */
function nearestSample(u, seriesIndex, at) {
  const [xs, ys] = [u.data[0], u.data[seriesIndex]];
  const before = ys.findLastIndex((y, i) => i <= at && y !== undefined);
  const after = ys.findIndex((y, i) => i >= at && y !== undefined);
  if (before < 0 || after < 0) return at;
  return xs[at] - xs[before] <= xs[after] - xs[at] ? before : after;
}
