// The state of the selected job, and the last pages of the jobs that were selected before.

import { address, route } from "./address.js";
import { get, jobPath, markOutdated, noteEnd } from "./api.js";
import { batch, computed, signal } from "./html.js";
import { link } from "./link.js";

export const FINAL = new Set(["SUCCEEDED", "FAILED", "STOPPED", "PREEMPTED", "INTERRUPTED"]);
const SERIES_EVERY_MS = 2000;
const MAX_KEPT = 10;

export const jobHistory = signal(null);
export const now = signal(null);
export const series = signal(null);
export const loadError = signal(null);
export const over = computed(() => FINAL.has(now.value?.state));

/** Job -> its page as it was left. It stands in while no coordinator answers, but never after news of that job. */
const kept = new Map();

/** `id` is "" for none. */
export function select(id) {
  const left = { story: jobHistory.peek(), now: now.peek(), series: series.peek() };
  if (left.story && left.now && !left.now.read_only) kept.set(left.now.job, left); // a read-only server sends no news
  if (kept.size > MAX_KEPT) kept.delete(kept.keys().next().value);
  show((link.peek() === "lost" && kept.get(id)) || {});
  if (id) loadJob(id);
}

function show(page) {
  batch(() => {
    [jobHistory.value, now.value, series.value] = [page.story ?? null, page.now ?? null, page.series ?? null];
    loadError.value = null;
  });
}

export async function loadJob(id) {
  const before = { story: jobHistory.peek(), now: now.peek() };
  const response = await get(jobPath(id, "/page"), { superseded: true });
  if (route.value.job !== id) return;
  const { value, error, away, old, missing } = response;
  if (old && now.value) return;
  if (away && !now.value && kept.has(id)) show(kept.get(id));
  if (error) {
    batch(() => {
      if (missing) show({}); // the run was deleted
      if (!now.value) loadError.value = response;
    });
    return;
  }
  if (value.job !== id) { // the URL had a name or an id prefix
    location.replace(address(value.job, route.value.part, route.value.rest) + location.hash.replace(/^[^?]*/, ""));
    return;
  }
  batch(() => { // what the stream has sent meanwhile is at least as new
    if (jobHistory.value === before.story) receiveDetails("story", value.story);
    if (now.value === before.now) receiveDetails("now", value.now);
  });
  loadSeries(id);
}

/** Takes a "story" or "now" event of the selected job. */
export function receiveDetails(event, data) {
  batch(() => {
    loadError.value = null;
    if (event === "story") jobHistory.value = data;
    else {
      receiveNews(data);
      now.value = data;
      refreshSeries(data);
    }
  });
}

/** Takes the newest state of any job. */
export function receiveNews({ job, state, attempt }) {
  const hasEnded = FINAL.has(state);
  const before = kept.get(job)?.now;
  noteEnd(job, hasEnded ? attempt : null);
  if (!hasEnded || before?.state !== state || before.attempt !== attempt) kept.delete(job);
}

/** For when news may have been missed. */
export const dropKeptPages = () => kept.clear();

export async function loadSeries(id) {
  const path = jobPath(id, "/series");
  const { value, old } = await get(path);
  if (value && route.value.job === id) series.value = value;
  if (old) markOutdated(path, undefined); // it is reloaded with each update, and so is as old as the page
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
