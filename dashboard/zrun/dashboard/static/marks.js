// State icons. Each state has a shape and a label, so that none depends on colour alone.

import { html } from "./html.js";

const TONES = {
  RUNNING: "run", SUCCEEDED: "good", FAILED: "bad", RECOVERING: "warn", SUSPENDED: "warn", PREEMPTED: "warn", INTERRUPTED: "warn", UNKNOWN: "warn",
  STOPPING: "calm", PENDING: "calm", SETUP: "calm", STARTING: "calm", STOPPED: "calm",
};
const SHAPES = {
  run: "M5 3.2v9.6L13 8z", good: "M3 8.4l3.3 3.3L13 5", bad: "M4 4l8 8M12 4l-8 8", warn: "M8 2.6L14 13H2zM8 6.6v2.8",
  calm: "M8 3a5 5 0 1 0 .01 0M8 5.4V8l1.8 1.2",
};

export const tone = (state) => TONES[state] ?? "calm";

export function State({ state, large }) {
  const kind = tone(state);
  return html`<span class=${`state ${kind}${large ? " large" : ""}`}>
    <svg viewBox="0 0 16 16" aria-hidden="true"><path d=${SHAPES[kind]} /></svg>${state}</span>`;
}

/** [name, label] of each rank state, indexed by the state byte. */
export const CELLS = [
  ["absent", "not running"], ["starting", "starting"], ["step", "training"], ["eval", "evaluating"], ["save", "saving"], ["own", "in a custom phase or not watched"],
  ["finished", "finished"], ["stopped", "stopped by a signal"], ["silent", "unreachable"], ["suspect", "hung"], ["failed", "failed"],
];
export const UNHEALTHY = 7;
const OUTLINES = {
  absent: "M6.5 8h3", starting: "M4 4h8v8H4z", step: "M3 3h10v10H3z", eval: "M3 3h10v10H3zM3 8h10", save: "M3 3h10v10H3zM3 10h10", own: "M8 3l5 5-5 5-5-5z",
  finished: "M3.5 8.3l3 3L12.5 5", stopped: "M5.5 4v8M10.5 4v8", silent: "M8 3.5a4.5 4.5 0 1 0 .01 0", suspect: "M3 13L13 3", failed: "M4 4l8 8M12 4l-8 8",
};

export function CellMark({ cell }) {
  const [name] = CELLS[cell];
  return html`<svg class=${`cell ${name}`} viewBox="0 0 16 16" aria-hidden="true"><path d=${OUTLINES[name]} /></svg>`;
}
