// Application state: the route, the job list and the selected job.

import { address, parameter, route, setParameters } from "./address.js";
import { get, jobPath } from "./api.js";
import { connect, subscribe } from "./feed.js";
import { batch, computed, effect, signal } from "./html.js";

export { address, route };
export const FINAL = new Set(["SUCCEEDED", "FAILED", "STOPPED", "PREEMPTED", "INTERRUPTED"]);
export const PAGE = 50;
export const MAX_FILTER_LENGTH = 200;
const SERIES_EVERY_MS = 2000;

export const jobs = signal(null);
export const listIsPolled = signal(false);
export const total = signal(0);
export const listed = signal(null); // the `words` and `skip` to which `jobs` is the answer
export const listError = signal(null);
export const filter = computed(() => parameter("q").slice(0, MAX_FILTER_LENGTH));
export const skip = computed(() => PAGE * (/^[1-9]\d{0,3}$/.test(parameter("page")) ? parameter("page") - 1 : 0)); // newer jobs than those wanted
const showsList = computed(() => !route.value.job && !route.value.part);
const knownJobs = new Set();
export const link = signal("connecting");
export const lostAt = signal(null);
export const jobHistory = signal(null);
export const now = signal(null);
export const series = signal(null);
export const loadError = signal(null);
export const over = computed(() => FINAL.has(now.value?.state));

export async function loadJobs() {
  const [from, words] = [skip.peek(), filter.peek().trim()];
  const { value, old, error } = await get(`/api/jobs?limit=${PAGE}&skip=${from}${words && `&q=${encodeURIComponent(words)}`}`);
  if (!showsList.value || skip.value !== from || filter.value.trim() !== words) return; // superseded by a newer request
  listError.value = old ? "The coordinator is not responding." : error;
  if (listError.value) return;
  if (from && !value.jobs.length) return setParameters({ page: null }); // the list has shrunk
  if (!jobs.value && value.total === 1 && !location.hash) location.replace(address(value.jobs[0].job)); // only on arrival
  for (const { job } of value.jobs) knownJobs.add(job);
  batch(() => {
    [jobs.value, total.value, listed.value] = [value.jobs, value.total, { words, skip: from }];
    listIsPolled.value = Boolean(value.read_only);
  });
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

/** Only the server knows whether a job that has changed still matches, and how a new job shifts a later page. */
function refilter() {
  filterTimer ??= setTimeout(() => {
    filterTimer = null;
    if (showsList.value) loadJobs();
  }, SERIES_EVERY_MS);
}

/** The coordinator of a tool lists only the launch that is running, so the page moves on to that. */
async function followOnlyJob() {
  const { job } = route.value;
  const { value } = await get("/api/jobs?limit=1");
  if (value?.total === 1 && route.value.job === job && value.jobs[0].job !== job) location.replace(address(value.jobs[0].job));
}

function receiveRow(row) {
  const list = jobs.value ?? [];
  const before = list.find(({ job }) => job === row.job);
  const isNew = !knownJobs.has(row.job);
  knownJobs.add(row.job);
  if (before) jobs.value = list.map((one) => (one === before ? row : one));
  if (!showsList.value) return;
  if (filter.value.trim() ? ["state", "reason", "bad_loss"].some((key) => before?.[key] !== row[key]) : isNew && skip.value) refilter();
  else if (!before && !skip.value && !(row.submitted < list[0]?.submitted)) loadJobs(); // older ones are on other pages
}

function receive(event, data) {
  if (event === "link") {
    if (data === "live" && link.value === "lost") route.value.job ? followOnlyJob() : loadJobs();
    link.value = data;
    lostAt.value = data === "lost" ? lostAt.value ?? Date.now() : null;
  } else if (event === "line") {
    receiveRow(data);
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
    if (job) loadJob(job);
  });
  effect(() => showsList.value && [skip.value, filter.value] && loadJobs());
}
