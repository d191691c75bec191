// The cluster's nodes: each with its state, jobs, GPUs and last contact. An admin can drain one here.

import { address } from "./address.js";
import { get, post } from "./api.js";
import { html, useEffect, useRef, useState } from "./html.js";
import { Condition, Gpus, LastContact, MAX_ROWS } from "./nodes.js";
import { listIsPolled } from "./store.js";
import { count, number, plain, span } from "./format.js";

const EVERY_MS = 2000;
const STALE_MS = 3 * EVERY_MS;

/** Polls the nodes. `list` is the newest answer, which was asked for `ageMs` ago. */
function useNodes() {
  const [answer, setAnswer] = useState({ list: null, askedAt: 0 });
  const [problem, setProblem] = useState("");
  const [time, setTime] = useState(0);
  const pending = useRef(0);
  const read = async () => {
    const askedAt = performance.now();
    pending.current += 1;
    const { value, old, error, hint } = await get("/api/nodes");
    pending.current -= 1;
    setProblem(error ? `${error} ${hint}` : "");
    if (value && !old) setAnswer((shown) => (askedAt > shown.askedAt ? { list: value, askedAt } : shown));
    else if (old) setProblem("The coordinator is not responding.");
  };
  useEffect(() => {
    const tick = () => {
      if (document.hidden) return;
      setTime(performance.now());
      if (!pending.current) read();
    };
    tick();
    const timer = setInterval(tick, EVERY_MS);
    document.addEventListener("visibilitychange", tick);
    return () => {
      clearInterval(timer);
      document.removeEventListener("visibilitychange", tick);
    };
  }, []);
  return { list: answer.list, askedAt: answer.askedAt, ageMs: time - answer.askedAt, problem, read };
}

export function ClusterNodes() {
  if (!listIsPolled.value) return html`<${NodeList} />`;
  return html`<section class="card nothing"><h1>This dashboard shows stored runs</h1>
    <p>A cluster's nodes are on its coordinator's dashboard.</p><pre>zrun dashboard --coordinator URL</pre></section>`;
}

function NodeList() {
  const { list, askedAt, ageMs, problem, read } = useNodes();
  const [refusal, setRefusal] = useState(null);
  if (!list && problem) return html`<section class="card nothing"><h1>Nodes</h1><p>${problem}</p></section>`;
  if (!list) return html`<section class="card wait" aria-busy="true"><h1>Nodes</h1><p class="ghost"></p></section>`;
  const isStale = ageMs > STALE_MS;
  const staleNote = isStale && html`<p class="error" role="status">This is how the nodes were ${span(ageMs / 1000)} ago. ${problem}</p>`;
  if (!list.nodes.length) {
    return html`<section class="card nothing"><h1>No node has joined</h1>${staleNote}
      <p>With the admin token in <code>ZRUN_TOKEN</code>, this command prints a token, and how to start a node's agent with it.</p><pre>zrun token --join --coordinator ${location.origin}</pre></section>`;
  }
  const drain = async (node) => {
    const { error, hint, away } = await post(`/api/nodes/${encodeURIComponent(node.node)}/drain`, { undo: node.drained });
    setRefusal(error && { text: `${node.node}: ${error} ${hint}`, lastsUntil: away ? performance.now() : Infinity }); // newer rows show what came of it
    await read();
  };
  // Rows keep their places, so that no button moves under the pointer. A cut leaves out healthy nodes first.
  const unhealthyFirst = [...list.nodes].sort((a, b) => Number(a.condition === "ok") - Number(b.condition === "ok"));
  const shown = new Set(unhealthyFirst.slice(0, MAX_ROWS));
  const open = list.nodes.filter((node) => node.condition === "ok").length;
  return html`<section class=${`card cluster${isStale ? " outdated" : ""}`}>
    <header><h1>Nodes</h1><span class="dim">${count(list.nodes.length, "node")}, ${number(open)} ok</span></header>
    ${staleNote}${askedAt < refusal?.lastsUntil && html`<p class="error" role="alert">${refusal.text}</p>`}
    <div class="scroll" tabindex="0"><table>
      <thead><tr><th scope="col">node</th><th scope="col">state</th><th scope="col">jobs</th><th scope="col" class="num">GPUs</th>
        <th scope="col" class="num">last contact</th>${list.may_drain && html`<th scope="col"><span class="hidden">action</span></th>`}</tr></thead>
      <tbody>${list.nodes.filter((node) => shown.has(node)).map((node) => html`
        <${Row} key=${node.node} node=${node} ageS=${isStale ? ageMs / 1000 : 0} drain=${list.may_drain && drain} />`)}</tbody></table></div>
    ${list.nodes.length > MAX_ROWS && html`<p class="dim">${number(list.nodes.length - MAX_ROWS)} more are not shown; <code>zrun ls --nodes</code> lists all.</p>`}
    ${list.may_drain && html`<p class="quiet-line">A drained node finishes its jobs and takes no new one, as after <code>zrun drain NODE</code>.</p>`}
  </section>`;
}

function Row({ node, ageS, drain }) {
  const [busy, setBusy] = useState(false);
  const toggle = async ({ detail: clicks }) => {
    if (busy || clicks > 1) return; // the second click of a double click would undo the first
    setBusy(true);
    await drain(node);
    setBusy(false);
  };
  const action = node.drained ? "Undo drain" : "Drain";
  const quarantine = node.quarantine_left_s > 0 ? `; the quarantine ends in ${span(node.quarantine_left_s)}` : "";
  return html`<tr><th scope="row">${node.node}${node.host && node.host !== node.node && html`<small>${node.host}</small>`}</th>
    <td><${Condition} node=${node} reason=${plain(node.reason) + quarantine} /></td>
    <td data-label="jobs">${node.jobs.length ? node.jobs.map((job) => html`<a href=${address(job)}>${job}</a>`) : "–"}</td>
    <td class="num" data-label="GPUs"><${Gpus} node=${node} /></td>
    <td class="num" data-label="last contact"><${LastContact} node=${node} ageS=${ageS} /></td>
    ${drain && html`<td class="num"><button type="button" aria-disabled=${busy} aria-label=${`${action} ${node.node}`} onClick=${toggle}
      onKeyDown=${(event) => event.repeat && event.key === "Enter" && event.preventDefault()}>${busy ? "Sent…" : action}</button></td>`}</tr>`;
}
