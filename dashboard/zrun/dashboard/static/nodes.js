// The Nodes tab: the use of memory and GPUs over time, and a table of the job's nodes.

import { address } from "./address.js";
import { get, jobPath } from "./api.js";
import { html, useEffect, useState } from "./html.js";
import { sentence } from "./prose.js";
import { now, over } from "./store.js";
import { Timeline } from "./timeline.js";
import { count, number, plain, size, span } from "./format.js";

const EVERY_MS = 2000;
export const MAX_ROWS = 200;
const TONES = { ok: "good", unreachable: "bad", draining: "", drained: "" }; // any other state is a warning

export function Nodes() {
  return html`<section class="card story" aria-labelledby="story"><${Timeline} usage /></section><${NodeTable} />`;
}

function NodeTable() {
  const { job } = now.value;
  const [found, set] = useState(null);
  useEffect(() => {
    const read = () => document.hidden || get(jobPath(job, "/nodes")).then(set);
    read();
    const timer = setInterval(read, EVERY_MS);
    return () => clearInterval(timer);
  }, [job]);
  if (!found) return html`<section class="card"><h2>Nodes</h2><p class="ghost tall" aria-busy="true"></p></section>`;
  if (found.error) return html`<section class="card"><h2>Nodes</h2><p class="dim">${sentence(found.error)} ${sentence(found.hint)}</p></section>`;
  const nodes = [...found.value.nodes].sort((a, b) => Number(a.condition === "ok") - Number(b.condition === "ok") || b.faults - a.faults);
  const cluster = !now.value.read_only && html`<a href=${address("", "nodes")}>The whole cluster</a>`;
  if (!nodes.length) {
    return html`<section class="card nodes"><header><h2>Nodes</h2>${cluster}</header>
      <p class="dim">${over.value ? "The job has ended without getting a node." : "The job has no node yet. The line above says what it is waiting for."}</p></section>`;
  }
  return html`<section class="card nodes"><header><h2>Nodes</h2><span class="dim">${count(nodes.length, "node")}, unhealthy first</span>${cluster}</header>
    <div class="scroll" tabindex="0"><table><thead><tr><th scope="col">node</th><th scope="col">state</th><th scope="col">ranks</th><th scope="col">memory in use</th>
      <th scope="col" class="num">load / cores</th><th scope="col" class="num">GPUs</th><th scope="col" class="num wide">standbys</th><th scope="col" class="num">faults</th><th scope="col" class="num wide">last contact</th></tr></thead>
    <tbody>${nodes.slice(0, MAX_ROWS).map((node) => html`<${Row} key=${node.node} node=${node} />`)}</tbody></table></div>
    ${nodes.length > MAX_ROWS && html`<p class="dim">${number(nodes.length - MAX_ROWS)} more not shown.</p>`}</section>`;
}

/** The node's state in the word of `zrun ls --nodes`, with the reason below it. */
export function Condition({ node, reason }) {
  if (!node.condition) return "–";
  return html`<div class="condition"><span class=${`state ${TONES[node.condition] ?? "warn"}`}>${node.condition}</span> ${reason && html`<small>${reason}</small>`}</div>`;
}

/** `ageS` is the age of the answer itself, if that is out of date. */
export function LastContact({ node, ageS = 0 }) {
  if (node.heard_s === null) return "–";
  const seconds = node.heard_s + ageS;
  return seconds < 2 ? "just now" : `${span(seconds)} ago`;
}

export function Gpus({ node }) {
  const gpus = node.gpu_status;
  if (!gpus.length || node.condition === "unreachable") return node.gpus || "–";
  const sum = (field) => gpus.reduce((total, gpu) => total + gpu[field], 0);
  const measured = gpus.filter((gpu) => gpu.utilization !== null).length;
  const busy = measured ? `, ${Math.round((100 * sum("utilization")) / measured)} % busy` : "";
  return html`${gpus.length}${busy}<br /><small>${size(sum("memory_used_bytes"))} of ${size(sum("memory_bytes"))}</small>`;
}

function Row({ node }) {
  const used = node.memory_bytes - node.memory_free_bytes;
  return html`<tr><th scope="row">${node.node}${node.host && node.host !== node.node && html`<small>${node.host}</small>`}</th><td><${Condition} node=${node} reason=${node.condition !== "unreachable" && plain(node.closed)} /></td>
    <td>${node.first === null ? "–" : node.ranks > 1 ? `${node.first}–${node.first + node.ranks - 1}` : node.first}</td>
    <td>${node.memory_bytes ? html`<small>${size(used)} of ${size(node.memory_bytes)}</small><progress max=${node.memory_bytes} value=${used} aria-label=${`memory of ${node.node}`}></progress>` : "–"}</td>
    <td class="num">${node.load1 === null || !node.cores ? "–" : `${node.load1.toFixed(1)} / ${node.cores}`}</td><td class="num"><${Gpus} node=${node} /></td>
    <td class="num wide">${node.standbys.length || "–"}</td><td class="num">${node.faults || "–"}</td><td class="num wide"><${LastContact} node=${node} /></td></tr>`;
}
