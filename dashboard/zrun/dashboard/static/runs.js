// The data of the large chart's runs: the second run, each step's value, and the markers.

import { get, jobPath } from "./api.js";
import { badLossIndex, pointsOf } from "./curves.js";
import { useEffect, useRef, useState } from "./html.js";
import { number } from "./format.js";

const REFRESH_MS = 5000;
export const EXACT_STEPS = 2000; // about as many as a chart has pixels

/**
 * The newest response from `path`, or null. It is requested again while `version` changes, and once more, because the
 * run's files lag behind its series. Without a version, or after a failure that may pass, it is requested again and again.
 * While a new path loads, the last response stays if it has the same `subject`.
 */
function usePolled(path, version, subject = path) {
  const [latest, setLatest] = useState(null);
  const wanted = useRef();
  wanted.current = version;
  useEffect(() => {
    let [timer, isCancelled, loaded] = [null, false, []];
    const load = async () => {
      const asked = wanted.current;
      const isSettled = asked !== undefined && loaded.length === 2 && loaded.every((one) => one === asked);
      if (!loaded.length || !(isSettled || document.hidden)) {
        const response = await get(path);
        if (isCancelled) return;
        loaded = [...loaded, response.away || response.old ? null : asked].slice(-2);
        setLatest({ subject, response });
      }
      timer = setTimeout(load, REFRESH_MS);
    };
    if (path) load();
    return () => {
      isCancelled = true;
      clearTimeout(timer);
    };
  }, [path]);
  return path && latest?.subject === subject ? latest.response : null;
}

/** { series, history, failure } of another job. Each is missing until it is known. */
export function useOtherRun(job) {
  const series = usePolled(job && jobPath(job, "/series"));
  const page = usePolled(series?.value && jobPath(job, "/page")); // not at once, or a stored run would be opened twice
  return { series: series?.value, history: page?.value?.story, failure: [series, page].find((response) => response?.error) };
}

/** The points of a run's chart. Those that cover several steps have the first of them as `since`. */
export function storedPoints(series, chart, byStep) {
  if (!chart) return [];
  const points = pointsOf(series[chart.table], chart.name, byStep);
  const width = series.steps_per_point ?? 1;
  if (chart.table === "usage" || width === 1) return points;
  return points.map((point) => (point.step === undefined ? point : { ...point, since: Math.max(point.step - (point.step % width), Math.min(point.step, 1)) }));
}

/** Returns { points, failure }. If few enough steps are within `range`, each step's value replaces the averages there. */
export function useExactPoints(series, chart, points, range) {
  const [from, to] = range ?? [];
  const near = range && chart && !chart.measured ? points.filter((point, i) => (points[i + 1]?.x ?? point.x) >= from && (points[i - 1]?.x ?? point.since ?? point.x) <= to) : [];
  const width = series?.steps_per_point ?? 1;
  // A burst of steps is averaged by its agent, even if the series has room for each.
  const isAveraged = width > 1 || near.some(({ low, high }, i) => low < high && near[i].x - near[i - 1]?.x > 1);
  const fits = near.length > 0 && Math.min(to, near.at(-1).x) - Math.max(from, near[0].since ?? near[0].x) <= EXACT_STEPS;
  // The margin lets the line reach the chart's edges. It is rounded so that a live run's path does not change with each step.
  const first = Math.max(0, Math.floor(Math.max(from, near[0]?.since ?? near[0]?.x) / 100) * 100 - 100);
  const last = Math.ceil(Math.min(to, near.at(-1)?.x) / 100) * 100 + 100;
  const path = isAveraged && fits && `${jobPath(series.job, "/values")}?${new URLSearchParams({ metric: chart.name, first, last })}`;
  const response = usePolled(path, `${near.at(-1)?.attempt} ${near.at(-1)?.step}`, `${series?.job} ${chart?.name}`);
  if (!response?.value) return { points, failure: response };
  return { points: withValues(points, response.value.columns, chart.name), failure: null };
}

/** Where a run has no records, as before an upgrade or a moment after a step, its averages stay. */
function withValues(points, columns, name) {
  const values = pointsOf({ ...columns, at_s: [] }, name, true);
  // An attempt that went back to before the range has discarded these steps, even if it has not reached them again.
  const kept = values.filter((value) => value.x <= points.at(-1).x && !points.some((point) => point.attempt > value.attempt && point.x <= value.x));
  if (!kept.length) return points;
  return [...points.filter(({ x }) => x < kept[0].x), ...kept, ...points.filter((point) => (point.since ?? point.x) > kept.at(-1).x)];
}

/** A run's incidents, non-finite losses and restarts: { id, x, text }, and `incident` where one has a page. */
export function markersOf(series, history, table, byStep) {
  const columns = series[table]?.at_s ? series[table] : series.columns;
  const origin = columns.at_s[0] ?? history.submitted_at_s;
  // What has no step, such as a lost node, is placed at the last step sampled before it.
  const stepAt = (seconds) => series.columns.step[series.columns.at_s.findLastIndex((at) => at <= seconds)] ?? 0;
  // A sample may be of a step that was not completed, so it serves only if an attempt's end is unknown or no longer listed.
  const completedBefore = (attempt, seconds) => {
    const last = history.attempts.findLast((one) => one.attempt < attempt && (one.completed_step || one.end_unseen));
    const isUnknown = last ? last.end_unseen : history.attempts[0].attempt > 1;
    return isUnknown ? stepAt(seconds) : last?.completed_step ?? 0;
  };
  const marker = (id, step, seconds, what, incident) => ({ id, x: byStep ? step : seconds - origin, at: seconds, text: `${what} step ${number(step)}`, incident });
  return [
    ...history.incidents.map((incident) => marker(incident.id, incident.step ?? stepAt(incident.opened_at_s), incident.opened_at_s, `incident ${incident.id} at`, incident.id)),
    ...(history.bad_losses ?? []).map((loss) => marker(loss.value, loss.step, series.columns.at_s[badLossIndex(series.columns, loss)] ?? loss.at_s, `${loss.value} at`)),
    ...history.attempts.filter(({ attempt }) => attempt > 1).map(({ attempt, resumed_step: resumed, first_step: first, ordered_at_s: seconds }) => (
      first === null || typeof resumed !== "number" ? marker("↻", completedBefore(attempt, seconds), seconds, "restart after") : marker("↻", resumed, seconds, "restart from"))),
  ];
}
