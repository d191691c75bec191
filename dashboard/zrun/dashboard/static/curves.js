// Turns a job's time series into chart coordinates.

import { number, share, size, span } from "./format.js";

const FIXED = new Set(["at_s", "attempt", "step", "step_s"]);
const DETAIL = /:(min|max|non_finite)$/;
const USAGE = [
  ["rank_memory_bytes", "memory per rank", size], ["node_memory_bytes", "memory per node", size],
  ["open_files", "open files per rank", (files) => number(Math.round(files))], ["shm_bytes", "/dev/shm per node", size],
  ["gpu_utilization", "GPU utilization", (part) => share(part, 0)], ["gpu_memory_bytes", "memory per GPU", size],
  ["rank_gpu_bytes", "GPU tensors per rank", size],
];

const column = (columns, name) => (Object.hasOwn(columns, name) ? columns[name] : []);

/**
 * What can be plotted: the loss, step time, the other metrics, then memory and GPUs. `id` is for URLs, `table` is the
 * member of the series that has the column `name`, and `measured` marks what zrun measures itself.
 */
export function chartsOf(series) {
  const first = series.loss?.name ?? "loss";
  const reported = Object.keys(series.columns).filter((name) => !FIXED.has(name) && !DETAIL.test(name)).sort((a, b) => Number(b === first) - Number(a === first))
    .map((name) => ({ id: name, table: "columns", name, label: name, format: number }));
  const stepTime = { id: "step_s", table: "columns", name: "step_s", label: "step time", format: span, measured: true };
  const usage = USAGE.map(([name, label, format]) => ({ id: `usage:${name}`, table: "usage", name, label, format, measured: true }));
  const hasValues = ({ table, name }) => [name, `${name}:non_finite`].some((one) => column(series[table] ?? {}, one).some((value) => value !== null));
  return [...reported.slice(0, 1), stepTime, ...reported.slice(1), ...usage].filter(hasValues);
}

/**
 * Returns a metric's points with increasing x: the mean `y`, which is null in a gap, the extremes `low` and `high`, and
 * the count of values that were not finite. By step, points that a rollback discarded are dropped.
 * By time (seconds since `origin`), all are kept and the line breaks between attempts.
 */
export function pointsOf(columns, name, byStep, origin = columns.at_s[0]) {
  const [means, lows, highs, nonFinite] = ["", ":min", ":max", ":non_finite"].map((suffix) => column(columns, name + suffix));
  const points = [];
  means.forEach((y, i) => {
    const [step, attempt] = [columns.step?.[i], columns.attempt[i]];
    const x = byStep ? step : columns.at_s[i] - origin;
    if (byStep && !step && points.length) return; // reported before a resumed loop knew its step
    while (points.length && points.at(-1).x >= x) points.pop();
    if (y === null && !nonFinite[i]) return;
    if (!byStep && points.length && attempt !== points.at(-1).attempt) points.push({ x: (points.at(-1).x + x) / 2, y: null, low: null, high: null, nonFinite: 0 });
    points.push({ x, step, attempt, y, low: lows[i] ?? y, high: highs[i] ?? y, nonFinite: nonFinite[i] ?? 0 });
  });
  return points;
}

/** Returns [xs, ys]. `smoothing`, from 0 to below 1, is the weight of the past in a bias-corrected moving average. */
export function line(points, smoothing = 0) {
  let [sum, weight] = [0, 0];
  return [points.map(({ x }) => x), points.map(({ y }) => {
    [sum, weight] = y === null ? [0, 0] : [sum * smoothing + y, weight * smoothing + 1];
    return y === null ? null : sum / weight;
  })];
}

export const curve = (columns, name, byStep, smoothing = 0) => line(pointsOf(columns, name, byStep), smoothing);

/** The point of the step at which a loss became non-finite, or -1. Its report may have arrived later. */
export function badLossIndex(columns, loss) {
  return columns.step.findIndex((step, i) => columns.attempt[i] === loss.attempt && step >= loss.step);
}
