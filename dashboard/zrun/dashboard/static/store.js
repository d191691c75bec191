// Application state: the route, the job list and the selected job.

import { address, route } from "./address.js";
import { get, jobPath } from "./api.js";
import { connect, subscribe } from "./feed.js";
import { batch, computed, effect, signal } from "./html.js";

export { address, route };
export const FINAL = new Set(["SUCCEEDED", "FAILED", "STOPPED", "PREEMPTED", "INTERRUPTED"]);
export const PAGE = 50;
const SERIES_EVERY_MS = 2000;

export const jobs = signal(null);
export const listIsPolled = signal(false);
export const total = signal(0);
export const skip = signal(0); // newer jobs than those listed
export const filter = signal("");
export const link = signal("connecting");
export const lostAt = signal(null);
export const jobHistory = signal(null);
export const now = signal(null);
export const series = signal(null);
export const loadError = signal(null);
export const over = computed(() => FINAL.has(now.value?.state));

export async function loadJobs(from = skip.value) {
  const [before, words] = [skip.value, filter.value.trim()];
  skip.value = from;
  const { value } = await get(`/api/jobs?limit=${PAGE}&skip=${from}${words && `&q=${encodeURIComponent(words)}`}`);
  if (skip.value !== from || filter.value.trim() !== words) return; // superseded by a newer request
  if (!value) {
    skip.value = before;
    return;
  }
  if (from && !value.jobs.length) { // the list has shrunk
    loadJobs(0);
    return;
  }
  batch(() => {
    jobs.value = value.jobs;
    total.value = value.total;
    listIsPolled.value = Boolean(value.read_only);
  });
  if (value.total === 1 && !words && !route.value.job && !location.hash) location.replace(address(value.jobs[0].job));
}

async function loadJob(id) {
  batch(() => {
    jobHistory.value = now.value = series.value = loadError.value = null;
  });
  const response = await get(jobPath(id, "/page"));
  if (route.value.job !== id) return;
  if (response.error) {
    loadError.value = response;
    return;
  }
  if (response.value.job !== id) { // the URL had a name or an id prefix
    location.replace(address(response.value.job, route.value.part, route.value.rest) + location.hash.replace(/^[^?]*/, ""));
    return;
  }
  batch(() => {
    jobHistory.value ??= response.value.story;
    now.value ??= response.value.now;
  });
  loadSeries(id);
}

async function loadSeries(id) {
  const { value } = await get(jobPath(id, "/series"));
  if (value && route.value.job === id) series.value = value;
}

let seriesTimer = null;

/** Any point may have changed, so the series is reloaded: at most every 2 s, but at once when the job ends. */
function refreshSeries({ job, state }) {
  if (FINAL.has(state)) loadSeries(job);
  seriesTimer ??= setTimeout(() => {
    seriesTimer = null;
    if (route.value.job && !document.hidden) loadSeries(route.value.job);
  }, SERIES_EVERY_MS);
}

let filterTimer = null;

/** Only the server knows whether a job that has changed still matches. */
function refilter() {
  filterTimer ??= setTimeout(() => {
    filterTimer = null;
    if (!route.value.job) loadJobs();
  }, SERIES_EVERY_MS);
}

/** The coordinator of a tool lists only the launch that is running, so the page moves on to that. */
async function followOnlyJob() {
  const { job } = route.value;
  const { value } = await get("/api/jobs?limit=1");
  if (value?.total === 1 && route.value.job === job && value.jobs[0].job !== job) location.replace(address(value.jobs[0].job));
}

function receive(event, data) {
  if (event === "link") {
    if (data === "live" && link.value === "lost") route.value.job ? followOnlyJob() : loadJobs();
    link.value = data;
    lostAt.value = data === "lost" ? lostAt.value ?? Date.now() : null;
  } else if (event === "line") {
    const list = jobs.value ?? [];
    if (filter.value.trim() && list.find((one) => one.job === data.job)?.state !== data.state) refilter();
    else if (list.some((one) => one.job === data.job)) jobs.value = list.map((one) => (one.job === data.job ? data : one));
    else if (jobs.value && !skip.value && !(data.submitted < list[0]?.submitted)) loadJobs(); // older ones are on other pages
  } else if (data.job === route.value.job) {
    batch(() => {
      loadError.value = null;
      if (event === "story") jobHistory.value = data;
      else {
        now.value = data;
        refreshSeries(data);
      }
    });
  }
}

export function start() {
  connect(receive);
  document.addEventListener("visibilitychange", () => !document.hidden && route.value.job && loadSeries(route.value.job));
  let seen = null;
  effect(() => {
    const { job } = route.value;
    if (job === seen) return;
    seen = job;
    subscribe(job);
    job ? loadJob(job) : loadJobs();
  });
}
