// Live updates over one connection shared by all tabs, since browsers allow only six connections per host.
// The tab with the leader lock reads the stream and broadcasts it. Each tab announces its job with another lock.

import { get } from "./api.js";
import { lastHeard, noteHeard, noteLost } from "./link.js";

const LEADER_LOCK = "zrun-reads-the-stream";
const WATCH_LOCK = "zrun-sees-";
const RECONNECT_MS = 2000;
const REVIEW_MS = 30_000;
const MAX_JOBS = 20; // in one stream
const channel = "BroadcastChannel" in window ? new BroadcastChannel("zrun") : null;
const shared = Boolean(navigator.locks && channel); // locks need HTTPS or localhost

let onEvent = () => {};
let watchedJob = "";
let releaseLock = () => {};
let isLeader = false;
let alone = false;
let source = null;
let openQuery = null;

/** `callback(event, data)`: story, now, line, gone; and "unwatched" at each beat if the stream has no room for this tab's job. */
export function connect(callback) {
  onEvent = callback;
  if (!shared) {
    document.addEventListener("visibilitychange", () => (document.hidden ? close() : open([watchedJob])));
    setInterval(() => document.hidden || review(() => open([watchedJob])), REVIEW_MS);
    return;
  }
  channel.onmessage = ({ data }) => {
    if (data.event !== "look") receive(data);
    else if (isLeader) lead({ reopen: true }); // that tab may have missed events, and a new stream repeats them
  };
  navigator.locks.request(LEADER_LOCK, () => {
    isLeader = true;
    lead();
    setInterval(() => review(lead), REVIEW_MS); // closing a tab releases its lock without an event
    return new Promise(() => {});
  });
}

/** Subscribes this tab to `job` ("" for none). */
export function subscribe(job) {
  watchedJob = job;
  releaseLock();
  if (!shared) {
    open([job]);
    return;
  }
  navigator.locks.request(WATCH_LOCK + job, { mode: "shared" }, () => {
    if (watchedJob !== job) return null;
    if (isLeader) lead();
    else channel.postMessage({ event: "look" });
    return new Promise((done) => { releaseLock = done; });
  });
}

/** A connection can die without an error, as when a laptop sleeps. */
function review(reopen) {
  if (Date.now() - lastHeard() >= REVIEW_MS) close();
  reopen();
}

async function lead({ reopen = false } = {}) {
  const { held } = await navigator.locks.query();
  const seen = held.filter((lock) => lock.name.startsWith(WATCH_LOCK)).map((lock) => lock.name.slice(WATCH_LOCK.length));
  alone = seen.length === 1; // each tab holds one
  if (reopen) close();
  open(seen);
}

function open(jobs) {
  const wanted = [...new Set(jobs)].filter(Boolean).sort().slice(0, MAX_JOBS);
  const query = wanted.map((job) => `job=${encodeURIComponent(job)}`).join("&");
  if (source && source.readyState !== EventSource.CLOSED && openQuery === query) return;
  close();
  openQuery = query;
  source = new EventSource(`/api/stream/page?${query}`);
  source.onopen = () => broadcast({ event: "open" });
  source.onerror = () => {
    broadcast({ event: "error" });
    if (source?.readyState === EventSource.CLOSED) setTimeout(reconnect, RECONNECT_MS, wanted);
  };
  for (const event of ["story", "now", "line", "gone"]) source.addEventListener(event, ({ data }) => broadcast({ event, data }));
  source.addEventListener("beat", () => broadcast({ event: "beat", data: wanted }));
}

/** Reconnects after a rejection. If the session has expired, the request redirects to the login page. */
async function reconnect(jobs) {
  await get("/api/jobs?limit=1", { superseded: true });
  if (source?.readyState === EventSource.CLOSED) open(jobs);
}

function close() {
  source?.close();
  source = null;
}

function broadcast(message) {
  if (shared && !alone) channel.postMessage(message); // large messages: skip when there is no other tab
  receive(message);
}

/** Parses only the events that this tab displays. */
function receive({ event, data }) {
  if (event === "error") return noteLost();
  noteHeard();
  if (event === "open") return;
  if (event === "beat") {
    if (watchedJob && !data.includes(watchedJob)) onEvent("unwatched");
  } else if (event === "line" || event === "gone" || data.startsWith(`{"job":${JSON.stringify(watchedJob)},`)) onEvent(event, JSON.parse(data));
}
