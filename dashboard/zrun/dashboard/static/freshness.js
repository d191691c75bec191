// Says whether the page is up to date, and otherwise how old it is.

import { outdated } from "./api.js";
import { html } from "./html.js";
import { lastHeard, link, tick } from "./link.js";
import { FINAL, listIsPolled, now, onlyJob, over, route } from "./store.js";
import { clock, span } from "./format.js";

const LINKS = { connecting: "connecting", live: "live", lost: "not connected" };

const isReadOnly = () => listIsPolled.value || now.value?.read_only;
const withAge = (at) => `${clock(at)} (${span(Math.max(1, (tick.value - at) / 1000))} ago)`;

/** The job whose end explains a lost connection: the page's own, or else the only one, as with a launch's coordinator. */
function endedJob() {
  if (route.value.job) return over.value && route.value.job;
  return !isReadOnly() && FINAL.has(onlyJob.value?.state) && onlyJob.value.job;
}

/** A job's row or live data for display. Without contact, an unfinished job is UNKNOWN, as in `zrun status`. */
export function asShown(job) {
  if (FINAL.has(job.state) || job.state === "UNKNOWN") return job;
  const last = job.state === "RUNNING" && job.no_contact ? withoutContact(job) : job;
  if (link.value !== "lost") return last;
  return { ...job, state: "UNKNOWN", steps_per_s: null, reason: [`${last.state} at ${clock(lastHeard())}`, last.reason].filter(Boolean).join(": ") };
}

function withoutContact(job) {
  const silent = job.no_contact;
  const unknown = { ...job, state: "UNKNOWN", steps_per_s: null };
  if (silent.lease_expired) return unknown; // its reason says so
  const others = silent.nodes_total - silent.nodes.length;
  const who = `${silent.nodes.join(", ")}${others ? ` and ${others} more` : ""}`;
  return { ...unknown, reason: `no contact with ${who}${silent.for_s === null ? "" : ` for ${span(silent.for_s)}`}; last known: ${job.reason || job.state}` };
}

export function LinkState() {
  const hasEnded = link.value === "lost" && endedJob();
  const text = hasEnded ? "ended" : link.value === "live" && isReadOnly() ? "read-only" : LINKS[link.value];
  return html`<span class=${`link ${hasEnded ? "ended" : link.value}`} role="status">${text}</span>`;
}

export function ConnectionBanner() {
  const { job } = route.value;
  const loadedAt = Math.min(...outdated.value.values());
  const olderPart = loadedAt < Infinity && ` Part of this page dates from ${withAge(loadedAt)}, and could not be refreshed.`;
  if (link.value !== "lost") return olderPart && html`<p class="band warn">${olderPart}</p>`;
  if (endedJob() && !isReadOnly()) {
    return html`<p class=${`band ${olderPart ? "warn" : "calm"}`}>This is the final state, as of ${clock(lastHeard())}. The coordinator no longer responds; <code>zrun dashboard ${endedJob()}</code> opens the job again.${olderPart}</p>`;
  }
  const advice = isReadOnly() ? html`Check that <code>zrun dashboard</code> is still running.`
    : html`Training does not depend on the coordinator; the dashboard reconnects automatically. <code>${job ? `zrun status ${job}` : "zrun ls"}</code> may know more.`;
  return html`<p class="band warn">No updates since ${withAge(lastHeard())}. ${advice}${olderPart}</p>`;
}
