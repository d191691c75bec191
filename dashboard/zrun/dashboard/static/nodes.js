// The Nodes tab: the use of memory and GPUs over time, and a table of the job's nodes.

import { get, jobPath } from "./api.js";
import { html, useEffect, useState } from "./html.js";
import { now } from "./store.js";
import { Timeline } from "./timeline.js";
import { count, number, size, span } from "./format.js";

const EVERY_MS = 2000;
const MAX_ROWS = 200;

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
  if (found.error) return html`<section class="card"><h2>Nodes</h2><p class="dim">${found.error} ${found.hint}</p></section>`;
  const nodes = [...found.value.nodes].sort((a, b) => Number(a.state === "ok" && !a.closed) - Number(b.state === "ok" && !b.closed) || b.faults - a.faults);
  return html`<section class="card nodes"><header><h2>Nodes</h2><span class="dim">${count(nodes.length, "node")}, unhealthy first</span></header>
    <div class="scroll" tabindex="0"><table><thead><tr><th scope="col">node</th><th scope="col">state</th><th scope="col">ranks</th><th scope="col">memory in use</th>
      <th scope="col" class="num">load / cores</th><th scope="col" class="num">GPUs</th><th scope="col" class="num wide">standbys</th><th scope="col" class="num">faults</th><th scope="col" class="num wide">last report</th></tr></thead>
    <tbody>${nodes.slice(0, MAX_ROWS).map((node) => html`<${Row} key=${node.node} node=${node} />`)}</tbody></table></div>
    ${nodes.length > MAX_ROWS && html`<p class="dim">${number(nodes.length - MAX_ROWS)} more not shown.</p>`}</section>`;
}

function Gpus({ node }) {
  const gpus = node.gpu_status;
  if (!gpus.length) return node.gpus || "–";
  const sum = (field) => gpus.reduce((total, gpu) => total + gpu[field], 0);
  const measured = gpus.filter((gpu) => gpu.utilization !== null).length;
  const busy = measured ? `, ${Math.round((100 * sum("utilization")) / measured)} % busy` : "";
  return html`${gpus.length}${busy}<br /><small>${size(sum("memory_used_bytes"))} of ${size(sum("memory_bytes"))}</small>`;
}

function Row({ node }) {
  const used = node.memory_bytes - node.memory_free_bytes;
  return html`<tr class=${node.state}><th scope="row">${node.node}${node.host && node.host !== node.node && html`<small>${node.host}</small>`}</th><td>${node.closed ? "closed" : node.state}${node.closed && html`<small class="why">${node.closed}</small>`}</td>
    <td>${node.first === null ? "–" : node.ranks > 1 ? `${node.first}–${node.first + node.ranks - 1}` : node.first}</td>
    <td>${node.memory_bytes ? html`<small>${size(used)} of ${size(node.memory_bytes)}</small><progress max=${node.memory_bytes} value=${used} aria-label=${`memory of ${node.node}`}></progress>` : "–"}</td>
    <td class="num">${node.load1 === null || !node.cores ? "–" : `${node.load1.toFixed(1)} / ${node.cores}`}</td><td class="num"><${Gpus} node=${node} /></td>
    <td class="num wide">${node.standbys.length || "–"}</td><td class="num">${node.faults || "–"}</td><td class="num wide">${node.heard_s === null ? "–" : `${span(node.heard_s)} ago`}</td></tr>`;
}
