// Where the time of one incident went, from the fault until the lost steps were made again.

import { html } from "./html.js";
import { span } from "./format.js";

const PARTS = [
  ["detection_s", "detection"], ["teardown_s", "teardown"], ["waiting_s", "waiting"], ["setup_s", "set-up"],
  ["restore_s", "restore"], ["first_step_s", "first step"], ["repeated_s", "repeated steps"],
];

/** [key, label, seconds or null] for each part, in order. */
export const costParts = (cost) => PARTS.map(([key, label]) => [key, label, cost[key] ?? null]);

export const spanOrUnknown = (seconds) => (seconds === null ? "unknown" : span(seconds));

export function CostCard({ cost }) {
  if (!cost) return null;
  const parts = costParts(cost);
  const known = parts.reduce((sum, [, , seconds]) => sum + (seconds ?? 0), 0);
  const merged = cost.setup_s === null ? [] : parts.filter(([key, , seconds]) => seconds === null && ["restore_s", "first_step_s"].includes(key));
  const complete = parts.filter(([, , seconds]) => seconds === null).length === merged.length;
  return html`<section class="card breakdown" aria-labelledby="breakdown"><header><h2 id="breakdown">Cost</h2><b>${complete ? "" : "at least "}${span(known)}</b></header>
    <dl>${parts.map(([, label, seconds]) => html`<div><dt>${label}</dt>
      <dd class=${seconds === null ? "dim" : ""}>${spanOrUnknown(seconds)}</dd>
      <dd aria-hidden="true">${seconds !== null && html`<svg viewBox="0 0 100 4" preserveAspectRatio="none"><rect height="4" width=${(100 * seconds) / (known || 1)} /></svg>`}</dd></div>`)}</dl>
    ${merged.length > 0 && html`<p class="dim">The set-up includes the ${merged.map(([, label]) => label).join(" and the ")}.</p>`}</section>`;
}
