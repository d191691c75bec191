// The Charts tab: one large chart with a choice of axes, zoom and a second run. The choices are kept in the URL.

import { get, jobPath } from "./api.js";
import { curve, incidentPosition, metricLabel, metricNames } from "./curves.js";
import { html, useEffect, useState } from "./html.js";
import { IncidentList } from "./incident-list.js";
import { Plot } from "./plot.js";
import { address, jobHistory, route, series } from "./store.js";
import { count, number, span } from "./format.js";

const REFRESH_MS = 5000;

function setOption(key, value) {
  const query = new URLSearchParams(location.hash.split("?")[1]);
  if (value) query.set(key, value);
  else query.delete(key);
  location.replace(`${address(route.value.job, "charts")}?${query}`);
}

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
  const [byStep, log, otherJob] = [query.get("x") !== "time", query.has("log"), query.get("compare") ?? ""];
  const [zoom, setZoom] = useState(null);
  const [runs, setRuns] = useState(null);
  const other = useComparison(otherJob);
  useEffect(() => { get("/api/jobs").then(({ value }) => setRuns((value?.jobs ?? []).filter((run) => run.job !== job))); }, [job]);
  useEffect(() => setZoom(null), [byStep]);
  const columns = series.value?.columns;
  const names = columns ? metricNames(columns) : [];
  if (!names.length) return html`<section class="card nothing"><h2>No steps have been recorded.</h2></section>`;

  const name = names.includes(query.get("metric")) ? query.get("metric") : names[0];
  const curves = [columns, ...(other?.value ? [other.value.columns] : [])].map((run) => curve(run, name, byStep));
  const hidden = log ? curves.flatMap(([, ys]) => ys).filter((y) => y !== null && y <= 0).length : 0;
  const markers = jobHistory.value.incidents.map((incident) => ({ id: incident.id, x: incidentPosition(columns, incident, byStep) }));
  const xs = [...curves.flatMap(([values]) => values), ...markers.map(({ x }) => x)];
  const [from, to] = zoom ?? [Math.min(...xs), Math.max(...xs, Math.min(...xs) + 1)];
  const zoomTo = (low, high) => high - low >= 1 && setZoom([low, high]);
  const formatX = byStep ? (step) => number(Math.round(step)) : elapsed;
  return html`<section class="card explorer"><h2 class="hidden">Charts</h2><div class="filters">
      <label>metric <select value=${name} onChange=${(event) => setOption("metric", event.target.value)}>${names.map((metric) => html`<option value=${metric}>${metricLabel(metric)}</option>`)}</select></label>
      <div class="choice" role="group" aria-label="Horizontal axis"><button type="button" aria-pressed=${byStep} onClick=${() => setOption("x", "")}>By step</button>
        <button type="button" aria-pressed=${!byStep} onClick=${() => setOption("x", "time")}>By time</button></div>
      <button type="button" aria-pressed=${log} onClick=${() => setOption("log", log ? "" : "1")}>Log scale</button>
      <label class="grow">compare with <select value=${otherJob} disabled=${!runs?.length} onChange=${(event) => setOption("compare", event.target.value)}>
        <option value="">none</option>${runs?.map((run) => html`<option value=${run.job}>${run.job}</option>`)}</select></label>
      <button type="button" onClick=${() => zoomTo((from + to) / 2, to)}>Zoom in</button>
      <button type="button" disabled=${!zoom} onClick=${() => setZoom(null)}>Reset zoom</button></div>
    ${other?.error && html`<p class="error" role="alert">${other.error} ${other.hint}</p>`}
    <${Plot} key=${[name, byStep, log, other?.value?.job].join()} curves=${curves} labels=${[job, otherJob]} markers=${markers} range=${[from, to]} log=${log} byStep=${byStep}
      formatX=${formatX} formatY=${name === "step_s" ? (seconds) => `${number(seconds)} s` : number} onZoom=${zoomTo} onReset=${() => setZoom(null)} />
    <p class="dim caption">${byStep ? "Steps" : "Time"} ${formatX(from)} to ${formatX(to)}, sampled every ${span(series.value.every_s)}. Drag to zoom.
      ${hidden > 0 && ` Not shown on a log scale: ${count(hidden, "value")} of zero or less.`}
      ${curves[1]?.[0].length === 0 && ` ${otherJob} has no ${metricLabel(name)}.`}
      ${runs?.length === 0 && html` To compare runs, use <code>zrun dashboard --all</code>.`}</p>
    <${IncidentList} /></section>`;
}

/** 3725 -> "1:02:05" */
function elapsed(seconds) {
  const whole = Math.round(Math.abs(seconds));
  const [minutes, rest] = [Math.floor(whole / 60) % 60, whole % 60].map((part) => String(part).padStart(2, "0"));
  return `${seconds <= -0.5 ? "-" : ""}${Math.floor(whole / 3600)}:${minutes}:${rest}`;
}
