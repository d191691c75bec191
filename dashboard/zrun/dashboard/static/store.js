// Application state: the route, the job list and the selected job.

import { address, parameter, route, setParameters } from "./address.js";
import { get, markOutdated, outdated } from "./api.js";
import { connect, subscribe } from "./feed.js";
import { batch, computed, effect, signal } from "./html.js";
import { recoveries } from "./link.js";
import { dropKeptPages, loadJob, loadSeries, receiveDetails, receiveNews, select } from "./selected.js";

export { address, route };
export { FINAL, jobHistory, loadError, now, over, series } from "./selected.js";
export const PAGE = 50;
export const MAX_FILTER_LENGTH = 200;
const REFILTER_MS = 2000;

export const jobs = signal(null);
export const listIsPolled = signal(false);
export const total = signal(0);
export const listed = signal(null); // the `words` and `skip` to which `jobs` is the answer
export const listError = signal(null);
export const onlyJob = signal(undefined); // the newest { job, state } while the server has named one job, null once it has named another
export const filter = computed(() => parameter("q").slice(0, MAX_FILTER_LENGTH));
export const skip = computed(() => PAGE * (/^[1-9]\d{0,3}$/.test(parameter("page")) ? parameter("page") - 1 : 0)); // newer jobs than those wanted
const showsList = computed(() => !route.value.job && !route.value.part);
const knownJobs = new Set();
const pendingLoads = new Set(); // for each, the rows that the stream has sent meanwhile
let listedAt;

function noteOnlyJob({ job, state }) {
  const before = onlyJob.peek();
  if (before === undefined || before?.job === job) onlyJob.value = { job, state };
  else onlyJob.value = null;
}

export async function loadJobs() {
  const [from, words] = [skip.peek(), filter.peek().trim()];
  const newerRows = new Map();
  pendingLoads.add(newerRows);
  const { value, error } = await get(`/api/jobs?limit=${PAGE}&skip=${from}${words && `&q=${encodeURIComponent(words)}`}`, { superseded: true });
  pendingLoads.delete(newerRows);
  if (!showsList.value || skip.value !== from || filter.value.trim() !== words) return; // superseded by a newer request
  listError.value = error;
  markOutdated("list", error && listIsPolled.value ? listedAt : undefined); // the stream updates any other
  if (error) return;
  listedAt = Date.now();
  if (from && !value.jobs.length) return setParameters({ page: null }); // the list has shrunk
  if (!jobs.value && value.total === 1 && !location.hash) location.replace(address(value.jobs[0].job)); // only on arrival
  for (const { job } of value.jobs) knownJobs.add(job);
  batch(() => {
    [jobs.value, total.value, listed.value] = [value.jobs.map((row) => newerRows.get(row.job) ?? row), value.total, { words, skip: from }];
    listIsPolled.value = Boolean(value.read_only);
    jobs.value.forEach(noteOnlyJob);
  });
}

let filterTimer = null;

/** Only the server knows whether a job that has changed still matches, and how a new or deleted job shifts a page. */
function refilter() {
  filterTimer ??= setTimeout(() => {
    filterTimer = null;
    if (showsList.value) loadJobs();
  }, REFILTER_MS);
}

/** The coordinator of a tool lists only the launch that is running, so the page moves on to that. */
async function followOnlyJob() {
  const { job } = route.value;
  const { value } = await get("/api/jobs?limit=1", { superseded: true });
  if (value?.total === 1 && route.value.job === job && value.jobs[0].job !== job) location.replace(address(value.jobs[0].job));
}

/** What the filter sees of a row, and can change. */
const searched = (row) => JSON.stringify([row.state, row.reason, row.bad_loss, row.no_contact?.nodes]);

function receiveRow(row) {
  const list = jobs.value ?? [];
  const before = list.find(({ job }) => job === row.job);
  const isNew = !knownJobs.has(row.job);
  knownJobs.add(row.job);
  receiveNews(row);
  for (const newerRows of pendingLoads) newerRows.set(row.job, row);
  if (before) jobs.value = list.map((one) => (one === before ? row : one));
  if (!showsList.value) return;
  if (filter.value.trim() ? !before || searched(before) !== searched(row) : isNew && skip.value) refilter();
  else if (!jobs.value) refilter(); // the first answer may lack this job
  else if (!before && !skip.value && !(row.submitted < list[0]?.submitted)) loadJobs(); // older ones are on other pages
}

function dropJob(id) {
  onlyJob.value = null;
  dropKeptPages();
  jobs.value &&= jobs.value.filter(({ job }) => job !== id);
  if (route.value.job === id) loadJob(id);
  else if (showsList.value) refilter();
}

function receive(event, data) {
  if (event === "line" || event === "now") noteOnlyJob(data);
  if (event === "line") receiveRow(data);
  else if (event === "gone") dropJob(data.job);
  else if (event === "unwatched") loadJob(route.value.job);
  else if (data.job === route.value.job) receiveDetails(event, data);
}

/** Reloads what the stream may have missed while the connection was lost. */
function catchUp() {
  dropKeptPages();
  if (route.value.job) {
    loadJob(route.value.job);
    followOnlyJob();
  } else if (showsList.value) loadJobs();
}

/** The list and a job's page learn from their own data whether the server is read-only. */
async function askIfReadOnly() {
  const { value } = await get("/api/jobs?limit=1", { superseded: true });
  if (value) listIsPolled.value = Boolean(value.read_only);
}

export function start() {
  connect(receive);
  effect(() => { if (!route.value.job && !showsList.value) askIfReadOnly(); });
  document.addEventListener("visibilitychange", () => {
    if (document.hidden) return;
    if (route.value.job) loadSeries(route.value.job);
    else if (showsList.value && listIsPolled.value) loadJobs();
  });
  recoveries.subscribe((count) => count && catchUp());
  const view = computed(() => `${address(route.value.job, route.value.part, route.value.rest)} ${recoveries.value}`);
  view.subscribe(() => { outdated.value = new Map(); }); // each view loads its data again
  let seen = null;
  effect(() => {
    const { job } = route.value;
    if (job === seen) return;
    seen = job;
    subscribe(job);
    select(job);
  });
  effect(() => showsList.value && [skip.value, filter.value] && loadJobs());
}
