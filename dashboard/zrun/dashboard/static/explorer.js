// The Charts tab: one large chart with a choice of axes, smoothing, zoom and a second run. The choices are kept in the URL.

import { parameter, route, setParameters } from "./address.js";
import { otherChart, OtherMetric, RunEvents, RunMenu } from "./comparison.js";
import { chartsOf } from "./curves.js";
import { html } from "./html.js";
import { IncidentList } from "./incident-list.js";
import { Plot } from "./plot.js";
import { sentence } from "./prose.js";
import { EXACT_STEPS, markersOf, storedPoints, useExactPoints, useOtherRun } from "./runs.js";
import { jobHistory, series } from "./store.js";
import { count, number, span } from "./format.js";

const MAX_SMOOTHING = 0.99;
const MAX_X = 1e12; // the axis has no ticks for more
const NO_ZOOM = { from: null, to: null };

function readZoom() {
  const [from, to] = [Number(parameter("from")), Number(parameter("to"))];
  return parameter("to") && to - from >= 1 && from > -MAX_X && to < MAX_X ? [from, to] : null;
}

function zoomTo(low, high) {
  const [from, to] = [Math.round(low), Math.round(high)];
  if (to > from) setParameters({ from: String(from), to: String(to) });
}

/** One run in the chart. Its `markers` are null until its history has come. */
function describeRun(runSeries, history, chart, table, byStep) {
  return { job: runSeries.job, series: runSeries, chart, points: storedPoints(runSeries, chart, byStep), markers: history ? markersOf(runSeries, history, table, byStep) : null };
}

export function Explorer() {
  const charts = series.value ? chartsOf(series.value) : [];
  const chart = charts.find(({ id }) => id === parameter("metric")) ?? charts[0];
  const hasSteps = chart?.table !== "usage";
  const [byStep, log] = [hasSteps && parameter("x") !== "time", route.value.query.has("log")];
  const smoothing = Math.min(Math.max(Number(parameter("smooth")) || 0, 0), MAX_SMOOTHING);
  const other = useOtherRun(parameter("compare"));
  const second = otherChart(series.value, chart, other.series);
  const stored = !chart ? [] : [
    describeRun(series.value, jobHistory.value, chart, chart.table, byStep),
    ...(other.series ? [describeRun(other.series, other.history, second.chart, chart.table, byStep)] : []),
  ];
  const xs = stored.flatMap(({ points, markers }) => [...points, ...(markers ?? [])]).flatMap(({ x, since }) => [x, byStep ? since ?? x : x]);
  const zoom = readZoom();
  const [from, to] = zoom ?? (xs.length ? [Math.min(...xs), Math.max(...xs, Math.min(...xs) + 1)] : [0, 1]);
  const exact = [0, 1].map((i) => useExactPoints(stored[i]?.series, stored[i]?.chart, stored[i]?.points ?? [], byStep ? [from, to] : null));
  if (!chart) return html`<section class="card nothing"><h2>No steps have been recorded.</h2></section>`;

  const runs = stored.map((run, i) => ({ ...run, ...exact[i] }));
  const formatX = byStep ? (step) => number(Math.round(step)) : elapsed;
  const chooseMetric = ({ target }) => {
    const keepsAxis = charts.find(({ id }) => id === target.value).table === chart.table;
    setParameters({ metric: target.value, other_metric: null, ...(!keepsAxis && NO_ZOOM) });
  };
  const chooseAxis = (wantsSteps) => wantsSteps !== byStep && setParameters({ x: !wantsSteps && "time", ...NO_ZOOM });
  return html`<section class="card explorer"><h2 class="hidden">Charts</h2><div class="filters">
      <label>metric <select value=${chart.id} onChange=${chooseMetric}>${charts.map(({ id, label }) => html`<option value=${id}>${label}</option>`)}</select></label>
      <div class="choice" role="group" aria-label="Horizontal axis"><button type="button" aria-pressed=${byStep} disabled=${!hasSteps} onClick=${() => chooseAxis(true)}>By step</button>
        <button type="button" aria-pressed=${!byStep} onClick=${() => chooseAxis(false)}>By time</button></div>
      <button type="button" aria-pressed=${log} onClick=${() => setParameters({ log: !log })}>Log scale</button>
      <label class="grow">smoothing <input type="range" min="0" max=${MAX_SMOOTHING} step="0.01" value=${smoothing} onInput=${(event) => setParameters({ smooth: Number(event.target.value) })} /></label>
      <button type="button" onClick=${() => zoomTo((from + to) / 2, to)}>Zoom in</button>
      <button type="button" disabled=${!zoom} onClick=${() => setParameters(NO_ZOOM)}>Reset zoom</button></div>
    <div class="filters"><${RunMenu} job=${route.value.job} /><${OtherMetric} ...${second} /></div>
    ${other.failure && html`<p class="error" role="alert">${sentence(other.failure.error)} ${sentence(other.failure.hint)}</p>`}
    <${Plot} key=${JSON.stringify([byStep, log, runs.map((run) => [run.job, run.chart?.id])])} runs=${runs} smoothing=${smoothing} range=${[from, to]} log=${log} byStep=${byStep}
      formatX=${formatX} formatY=${chart.id === "step_s" ? (seconds) => `${number(seconds)} s` : chart.format} onZoom=${zoomTo} onReset=${() => setParameters(NO_ZOOM)} />
    <p class="dim caption">${byStep ? "Steps" : "Time"} ${formatX(from)} to ${formatX(to)}. Drag to zoom. ${remarks(runs, [from, to], byStep, smoothing, log).join(" ")}
      ${series.value.omitted && html` Some metrics have no chart; <code>zrun metrics</code> exports them all.`}</p>
    ${parameter("compare") ? html`<${RunEvents} runs=${runs} />` : html`<${IncidentList} />`}</section>`;
}

/** What a reader must know so as not to misread the chart. */
function remarks(runs, [from, to], byStep, smoothing, log) {
  const points = runs.flatMap((run) => run.points);
  const hidden = log ? points.filter(({ y }) => y !== null && y <= 0).length : 0;
  const about = (run, text) => text && (runs.length > 1 ? `${run.job}: ${text[0].toLowerCase()}${text.slice(1)}` : text);
  const firstNonFinite = (run) => run.points.find((point) => point.nonFinite);
  return [
    ...runs.map((run) => about(run, resolution(run, from, to, byStep))),
    points.some(({ x, low, high }) => low < high && x >= from && x <= to) && "The line is the mean over a point's ranks and samples. The band spans the lowest and highest values.",
    smoothing > 0 && `Smoothed by ${smoothing}.`,
    ...runs.filter(firstNonFinite).map((run) => about(run, `Red marks values that are not finite, the first by step ${number(firstNonFinite(run).step)}.`)),
    hidden > 0 && `Not shown on a log scale: ${count(hidden, "value")} of zero or less.`,
    runs.some(({ markers }) => markers?.some(({ id }) => id === "↻")) && "↻ marks a restart.",
    runs[1] && !runs[1].chart && `${runs[1].job} has no ${runs[0].chart.label}.`,
  ].filter(Boolean);
}

/** Says that a run's points in the range are averages, and how to get its values. Empty if they are values. */
function resolution({ series: { steps_per_point: width, every_s: every }, chart, points, failure }, from, to, byStep) {
  if (chart?.table === "usage") return `One point per ${span(every)}.`;
  if (!points.some(({ x, since }) => since !== undefined && x >= from && (byStep ? since : x) <= to)) return "";
  const said = `One point per ${number(width)} steps, their average.`;
  if (failure) return `${said} Single values are missing: ${failure.error.replace(/\.?$/, ".")}`;
  if (chart.measured || (byStep && to - from <= EXACT_STEPS)) return said;
  return `${said} For single values, zoom in to ${number(EXACT_STEPS)} steps${byStep ? "" : ", by step"}.`;
}

/** 3725 -> "1:02:05" */
function elapsed(seconds) {
  const whole = Math.round(Math.abs(seconds));
  const [minutes, rest] = [Math.floor(whole / 60) % 60, whole % 60].map((part) => String(part).padStart(2, "0"));
  return `${seconds <= -0.5 ? "-" : ""}${Math.floor(whole / 3600)}:${minutes}:${rest}`;
}
