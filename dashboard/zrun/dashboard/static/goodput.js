// The goodput breakdown and the list of checkpoints.

import { html } from "./html.js";
import { prose } from "./prose.js";
import { now, over, jobHistory } from "./store.js";
import { dataShare } from "./time.js";
import { number, share, size, span } from "./format.js";

const CAUSES = [
  ["train", "training"], ["save", "blocked on saves"], ["again", "steps lost or repeated"], ["hang", "hung or stalled"], ["unseen", "running, steps not watched"],
  ["down", "down, until restarted"], ["start", "starting"], ["setup", "setup commands"], ["queue", "waiting for nodes"], ["suspended", "suspended"],
  ["stop", "stopping"], ["over", "ended, until resumed"],
];

const MIN_SHOWN_S = 0.05;

export function Goodput() {
  const { spent, goodput } = now.value;
  const seconds = { train: 0, ...spent };
  const whole = Object.values(seconds).reduce((sum, one) => sum + one, 0) || 1;
  const shown = CAUSES.filter(([name]) => (name === "train" && goodput !== null) || seconds[name] >= MIN_SHOWN_S);
  return html`<section class="card goodput"><header><h2>Goodput</h2><b class="big">${share(goodput)}</b></header>
    <p class="dim">Share of time since submission spent on steps that were not lost.</p>
    <svg class="shares" viewBox="0 0 100 4" preserveAspectRatio="none" aria-hidden="true">${bars(shown, seconds, whole)}</svg>
    <dl>${shown.map(([name, label]) => html`<div><dt><i class=${`spot ${name}`}></i>${label}</dt><dd>${span(seconds[name])}</dd><dd class="dim">${share(name === "train" ? goodput : seconds[name] / whole)}</dd></div>`)}</dl>
    ${dataShare() >= 0.05 && html`<p class="dim">The ranks wait for data during ${share(dataShare(), 0)} of the training.</p>`}
  </section>`;
}

function bars(shown, seconds, whole) {
  let at = 0;
  return shown.map(([name]) => {
    const wide = (100 * seconds[name]) / whole;
    at += wide;
    return html`<rect class=${name} x=${at - wide} width=${Math.max(wide - 0.3, 0.2)} height="4" />`;
  });
}

export function Checkpoints() {
  const { memory_copy: copy, resume_point: point, step } = now.value;
  const { checkpoints, script_checkpoint: own } = jobHistory.value;
  const all = [copy, ...checkpoints.slice(-5).reverse(), own].filter(Boolean).sort((a, b) => b.step - a.step);
  return html`<section class="card saved"><h2>Checkpoints</h2>
    ${!all.length && html`<p class="dim">${over.value ? "None." : "None yet."}</p>`}
    ${all.length > 0 && html`<table><thead><tr><th scope="col">where</th><th scope="col" class="num">step</th><th scope="col" class="num">size</th><th scope="col" class="num">duration</th></tr></thead>
      <tbody>${all.map((one, index) => html`<tr class=${index ? "" : "newest"}><th scope="row" title=${one.path}>${one === own ? "script's own" : one.tier}</th><td class="num">${number(one.step)}</td><td class="num">${one === own ? "–" : size(one.bytes)}</td><td class="num">${span(one.seconds)}</td></tr>`)}</tbody></table>`}
    ${point && html`<p class="dim">${prose(describePoint(point, step))}</p>`}
    ${point && describeLosses(point, step).map((text) => html`<p class="dim">${text}</p>`)}</section>`;
}

function describePoint(point, step) {
  const where = `The job would ${point.text}.${point.advice ? ` ${point.advice}` : ""}`;
  if (over.value || !step) return where;
  return `A fault now costs ${cost(point, step)}. ${where}`;
}

// The faults that also take host memory, if they lead further back than that of a rank.
function describeLosses(point, step) {
  const { after_node_loss: node, after_allocation_loss: allocation, missing_mirror: missing } = point;
  if (!allocation || allocation.step >= point.step) return [];

  const describe = (lost, fallback) => `The loss of ${lost} costs ${cost(fallback, step)}. The job would ${fallback.text}.`;
  if (!node) return [describe("its node", allocation)];
  if (node.step <= allocation.step) return [describe("a node", node) + (missing ? ` At present, ${missing}.` : "")];

  const ofNode = node.step >= point.step ? "The loss of one node costs no more." : describe("one node", node);
  return [ofNode, describe("all nodes", allocation)];
}

function cost(point, step) {
  const again = Math.max(0, step - 1 - point.step);
  return again ? `at most ${number(again)} ${again === 1 ? "step" : "steps"}` : "no completed step";
}
