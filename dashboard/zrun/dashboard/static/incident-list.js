// The incident list, with the cause, action and cost of each, and a banner for the current incident.

import { costParts, spanOrUnknown } from "./incident-cost.js";
import { html, useState } from "./html.js";
import { prose } from "./prose.js";
import { address, now, over, jobHistory } from "./store.js";
import { withoutHeadline, clock, count, describeIncident, plain, span } from "./format.js";

const FEW = 4;
const SUSPECTED = { RECOVERING: "a restart is under way", STOPPING: "the job is stopping" };

/** The incident that is open, or the one that ended the job. */
export function currentIncident() {
  const { incidents, attempts } = jobHistory.value;
  const last = incidents.at(-1);
  if (!last || last.open) return last ?? null;
  const wasSurvived = last.recovered_s !== null && !attempts.at(-1)?.refused_for;
  return now.value.state === "FAILED" && !wasSurvived ? last : null;
}

/** The banner for the current incident. */
export function Now() {
  const last = currentIncident();
  if (!last) return null;
  const [what, where] = describeIncident(last);
  const decision = withoutHeadline(last.decision, last.headline);
  const reason = withoutHeadline(now.value.reason, last.headline);
  const known = reason.includes(decision); // already in the header
  const then = now.value.state === "FAILED" ? reason : decision; // a restart that was decided may have been refused since
  return html`<section class=${`card cause ${last.suspicion ? "warn" : "bad"}`} aria-labelledby="cause">
    <p class="dim">${last.suspicion ? `Suspected; ${SUSPECTED[now.value.state] ?? "no action taken yet"}` : over.value ? "What ended the job" : "Current incident"} · ${clock(last.at)}</p>
    <h2 id="cause"><a href=${address(now.value.job, "incidents", last.id)}>${what}</a></h2>
    ${where && html`<p class="where">${where}</p>`}
    ${last.frames?.length > 0 && html`<pre tabindex="0" aria-label="Where it happened">${plain(last.frames.join("\n"))}</pre>`}
    <ul>${last.because.slice(0, 4).map((reason) => html`<li>${prose(reason)}</li>`)}</ul>
    ${!known && html`<p class="then"><b>Action</b> ${prose(then)}</p>`}
  </section>`;
}

export function IncidentList() {
  const [all, showAll] = useState(false);
  const { incidents, incidents_total: total } = jobHistory.value;
  if (!incidents.length) return html`<p class="quiet-line">${over.value ? "No incidents." : "No incidents so far."}</p>`;
  const shown = [...incidents].reverse().slice(0, all ? incidents.length : FEW);
  return html`<ol class="incident-list" aria-label="Incidents, the newest first">${shown.map((incident) => html`<${Entry} key=${incident.id} incident=${incident} />`)}</ol>
    ${total > FEW && html`<button type="button" class="more" onClick=${() => showAll(!all)}>${all ? "Fewer" : `All ${total} incidents`}</button>`}`;
}

function Entry({ incident }) {
  const [what, where] = describeIncident(incident);
  const became = withoutHeadline(incident.resolution ?? (incident.decision || "being diagnosed"), incident.headline);
  return html`<li class=${incident.open ? "open" : ""}><a href=${address(now.value.job, "incidents", incident.id)}>
    <span class=${`pin ${incident.suspicion ? "warn" : ""}`} aria-hidden="true">${incident.id}</span>
    <time>${clock(incident.at)}</time>
    <span class="said"><b>${what}</b><small>${where && html`<span>${where}</span>`}<span>${prose(became)}</span></small>
      ${incident.cost && html`<small class="parts">${costParts(incident.cost).map(([, label, seconds]) => `${label} ${spanOrUnknown(seconds)}`).join(" · ")}</small>`}</span>
    <${Cost} incident=${incident} /></a></li>`;
}

/** Time to detect, time to recover and steps repeated. */
export function Cost({ incident }) {
  const costs = [
    incident.detected_s !== null && ["detected in", span(incident.detected_s)],
    incident.recovered_s !== null && ["recovered in", span(incident.recovered_s)],
    incident.steps_lost !== null ? ["repeated", count(incident.steps_lost, "step")] : incident.recovered_s !== null && ["repeated", "unknown"],
  ].filter(Boolean);
  return html`<dl class="cost">${costs.map(([name, value]) => html`<div><dt>${name}</dt><dd>${value}</dd></div>`)}</dl>`;
}
