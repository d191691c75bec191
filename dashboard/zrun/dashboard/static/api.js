// HTTP client. GET responses are cached, so that the dashboard keeps working after the coordinator exits.
// A cached response is used only if no coordinator answers. Unless its job had ended by then, it is noted in `outdated`.

import { signal } from "./html.js";

const MAX_CACHED = 100;
const PATIENCE_TICKS = 4;
const cache = new Map(); // path -> { value, at, serial, end }
const ends = new Map(); // job -> the attempt with which it has ended
const pending = new Set();
let requests = 0;

/** Path -> when the response was loaded, for those on the page that could not be refreshed. */
export const outdated = signal(new Map());

export function markOutdated(path, at) {
  if (outdated.peek().get(path) === at) return;
  const marks = new Map(outdated.peek());
  if (at === undefined) marks.delete(path);
  else marks.set(path, at);
  outdated.value = marks;
}

/** Tells the cache with which attempt a job has ended, or with null that it has not. */
export function noteEnd(job, attempt) {
  if (attempt === null) ends.delete(job);
  else ends.set(job, attempt);
}

const jobOf = (path) => decodeURIComponent(/^\/api\/jobs\/([^/?]+)/.exec(path)?.[1] ?? "");

/**
 * GET. Returns { value } or { error, hint }. `old` marks a cached value, `away` an unreachable coordinator, `missing` a 404.
 * `superseded` is for a response that the caller updates from elsewhere, so that a cached copy would be older than
 * what the page has shown. Its copy is used only if it was loaded after its job's end.
 */
export async function get(path, { superseded = false } = {}) {
  const request = { at: Date.now(), serial: (requests += 1), end: ends.get(jobOf(path)), control: new AbortController(), ticks: 0 };
  let response;
  let text;
  pending.add(request);
  try {
    response = await fetch(path, { headers: { accept: "application/json" }, signal: request.control.signal });
    text = await response.text();
  } catch {
    return fromCache(path, superseded);
  } finally {
    pending.delete(request);
  }
  const answer = parse(response, text);
  if (answer.error) return answer;
  markOutdated(path, undefined);
  if (cache.get(path)?.serial > request.serial) return { value: cache.get(path).value }; // a later request was faster
  cache.delete(path);
  cache.set(path, { ...request, ...answer });
  if (cache.size > MAX_CACHED) cache.delete(cache.keys().next().value);
  return answer;
}

function fromCache(path, superseded) {
  const job = jobOf(path);
  const cached = cache.get(path);
  const isFinal = ends.has(job) && cached?.end === ends.get(job);
  if (cached && (isFinal || !superseded)) {
    if (!isFinal) markOutdated(path, cached.at);
    return { value: cached.value, old: true };
  }
  const error = ends.has(job) ? "The job has ended, its coordinator is not responding, and this page has no copy." : "The coordinator is not responding.";
  return { away: true, error, hint: job ? `To open what the job has stored, run: zrun dashboard ${job}` : "For the last known states, run: zrun ls" };
}

function parse(response, text) {
  if (response.status === 401) location.replace(`/login${location.hash}`);
  let value = null;
  try {
    value = JSON.parse(text);
  } catch { /* a proxy's error page */ }
  return response.ok ? { value } : { error: value?.error ?? `The coordinator answered ${response.status}.`, hint: value?.hint ?? "", missing: response.status === 404 };
}

/** Call each second while the server is silent. A frozen one never answers, and a browser has only six connections. */
export function giveUpWaiting() {
  for (const request of pending) {
    request.ticks += 1;
    if (request.ticks >= PATIENCE_TICKS) request.control.abort();
  }
}

/**
 * POST a command. Resolves to { value } once it is journaled, or to { error, hint }, with `away` if no answer came.
 * It has no timeout, because a frozen coordinator would carry out an abandoned request all the same.
 */
export async function post(path, body = {}) {
  try {
    const response = await fetch(path, { method: "POST", headers: { "content-type": "application/json" }, body: JSON.stringify(body) });
    return parse(response, await response.text());
  } catch {
    return { away: true, error: "The coordinator is not responding.", hint: "Training does not depend on it; it restarts automatically." };
  }
}

export const jobPath = (job, rest = "") => `/api/jobs/${encodeURIComponent(job)}${rest}`;
