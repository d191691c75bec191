// The Charts tab: one large chart with a choice of axes, smoothing, zoom and a second run. The choices are kept in the URL.

import { setParameters } from "./address.js";
import { get, jobPath } from "./api.js";
import { badLossIndex, chartsOf, incidentPosition, pointsOf } from "./curves.js";
import { html, useEffect, useState } from "./html.js";
import { IncidentList } from "./incident-list.js";
import { Plot } from "./plot.js";
import { jobHistory, route, series } from "./store.js";
import { count, number, span } from "./format.js";

const REFRESH_MS = 5000;
const MAX_SMOOTHING = 0.99;

/** The response with another job's series, or null. */
function useComparison(job) {
  const [responses, setResponses] = useState(new Map());
  useEffect(() => {
    if (!job) return undefined;
    const load = () => get(jobPath(job, "/series")).then((response) => setResponses((known) => new Map(known).set(job, response)));
    load();
    const timer = setInterval(() => document.hidden || load(), REFRESH_MS);
    return () => clearInterval(timer);
  }, [job]);
  return responses.get(job) ?? null;
}

export function Explorer() {
  const { job, query } = route.value;
  const charts = series.value ? chartsOf(series.value) : [];
  const chart = charts.find(({ id }) => id === query.get("metric")) ?? charts[0];
  const hasSteps = chart?.table !== "usage";
  const [byStep, log, otherJob] = [hasSteps && query.get("x") !== "time", query.has("log"), query.get("compare") ?? ""];
  const smoothing = Math.min(Math.max(Number(query.get("smooth")) || 0, 0), MAX_SMOOTHING);
  const [zoom, setZoom] = useState(null);
  const [runs, setRuns] = useState(null);
  const other = useComparison(otherJob);
  useEffect(() => { get("/api/jobs").then(({ value }) => setRuns((value?.jobs ?? []).filter((run) => run.job !== job))); }, [job]);
  useEffect(() => setZoom(null), [byStep, hasSteps]);
  if (!chart) return html`<section class="card nothing"><h2>No steps have been recorded.</h2></section>`;

  const columns = series.value[chart.table];
  const curves = [series.value, ...(other?.value ? [other.value] : [])].map((run) => (run[chart.table] ? pointsOf(run[chart.table], chart.name, byStep) : []));
  const hidden = log ? curves.flat().filter(({ y }) => y !== null && y <= 0).length : 0;
  const nonFinite = curves[0].find((point) => point.nonFinite);
  const markers = [
    ...jobHistory.value.incidents.map((incident) => ({ id: incident.id, x: incidentPosition(columns, incident, byStep) })),
    ...(jobHistory.value.bad_losses ?? []).map((loss) => ({
      id: loss.value, x: byStep ? loss.step : (series.value.columns.at_s[badLossIndex(series.value.columns, loss)] ?? loss.at_s) - columns.at_s[0],
    })),
  ];
  const xs = [...curves.flat(), ...markers].map(({ x }) => x);
  const { steps_per_point: steps = 1, every_s: every, omitted } = series.value;
  const resolution = !hasSteps ? `One point per ${span(every)}. ` : steps > 1 ? `One point per ${number(steps)} steps. ` : "";
  const [from, to] = zoom ?? (xs.length ? [Math.min(...xs), Math.max(...xs, Math.min(...xs) + 1)] : [0, 1]);
  const zoomTo = (low, high) => high - low >= 1 && setZoom([low, high]);
  const formatX = byStep ? (step) => number(Math.round(step)) : elapsed;
  return html`<section class="card explorer"><h2 class="hidden">Charts</h2><div class="filters">
      <label>metric <select value=${chart.id} onChange=${(event) => setParameters({ metric: event.target.value })}>${charts.map(({ id, label }) => html`<option value=${id}>${label}</option>`)}</select></label>
      <div class="choice" role="group" aria-label="Horizontal axis"><button type="button" aria-pressed=${byStep} disabled=${!hasSteps} onClick=${() => setParameters({ x: "" })}>By step</button>
        <button type="button" aria-pressed=${!byStep} onClick=${() => setParameters({ x: "time" })}>By time</button></div>
      <button type="button" aria-pressed=${log} onClick=${() => setParameters({ log: log ? "" : "1" })}>Log scale</button>
      <label>smoothing <input type="range" min="0" max=${MAX_SMOOTHING} step="0.01" value=${smoothing} onInput=${(event) => setParameters({ smooth: Number(event.target.value) })} /></label>
      <label class="grow">compare with <select value=${otherJob} disabled=${!runs?.length} onChange=${(event) => setParameters({ compare: event.target.value })}>
        <option value="">none</option>${runs?.map((run) => html`<option value=${run.job}>${run.job}</option>`)}</select></label>
      <button type="button" onClick=${() => zoomTo((from + to) / 2, to)}>Zoom in</button>
      <button type="button" disabled=${!zoom} onClick=${() => setZoom(null)}>Reset zoom</button></div>
    ${other?.error && html`<p class="error" role="alert">${other.error} ${other.hint}</p>`}
    <${Plot} key=${[chart.id, byStep, log, other?.value?.job].join()} chart=${chart} curves=${curves} smoothing=${smoothing} labels=${[job, otherJob]} markers=${markers} range=${[from, to]} log=${log} byStep=${byStep}
      formatX=${formatX} formatY=${chart.id === "step_s" ? (seconds) => `${number(seconds)} s` : chart.format} onZoom=${zoomTo} onReset=${() => setZoom(null)} />
    <p class="dim caption">${byStep ? "Steps" : "Time"} ${formatX(from)} to ${formatX(to)}. ${resolution}Drag to zoom.
      ${curves.flat().some(({ low, high }) => low < high) && " The line is the mean over a point's ranks and samples. The band spans the lowest and highest values."}
      ${smoothing > 0 && ` Smoothed by ${smoothing}.`}
      ${nonFinite && ` Red marks values that are not finite, the first by step ${number(nonFinite.step)}.`}
      ${omitted && html` Some metrics have no chart; <code>zrun metrics</code> exports them all.`}
      ${hidden > 0 && ` Not shown on a log scale: ${count(hidden, "value")} of zero or less.`}
      ${curves[1]?.length === 0 && ` ${otherJob} has no ${chart.label}.`}
      ${runs?.length === 0 && html` To compare runs, use <code>zrun dashboard --all</code>.`}</p>
    <${IncidentList} /></section>`;
}

/** 3725 -> "1:02:05" */
function elapsed(seconds) {
  const whole = Math.round(Math.abs(seconds));
  const [minutes, rest] = [Math.floor(whole / 60) % 60, whole % 60].map((part) => String(part).padStart(2, "0"));
  return `${seconds <= -0.5 ? "-" : ""}${Math.floor(whole / 3600)}:${minutes}:${rest}`;
}
