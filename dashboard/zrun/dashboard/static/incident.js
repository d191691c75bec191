// The incident page: root cause, reasoning, decisions and evidence.

import { get, jobPath } from "./api.js";
import { html, useEffect, useState } from "./html.js";
import { CostCard } from "./incident-cost.js";
import { Cost } from "./incident-list.js";
import { Evidence, LogLink } from "./incident-evidence.js";
import { prose, sentence } from "./prose.js";
import { address, now, route, jobHistory } from "./store.js";
import { withoutHeadline, clock, moment, describeIncident, plain, ranks, size } from "./format.js";

export function IncidentPage() {
  const { job } = now.value;
  const number = Number(route.value.rest);
  const short = jobHistory.value.incidents.find((incident) => incident.id === number);
  const [found, set] = useState(null);
  const [events, setEvents] = useState([]);
  useEffect(() => {
    get(jobPath(job, `/incidents/${number}`)).then(set);
    get(jobPath(job, "/events?tail=2000")).then(({ value }) => setEvents(value?.events ?? []));
  }, [job, number, short?.open, short?.resolution, short?.decision, short?.recovered_s]);
  const incident = found?.value ? { ...short, ...found.value } : short;
  if (!incident) return html`<section class="card nothing"><h2>There is no incident ${route.value.rest} here.</h2><p><a href=${address(job)}>Back to the job</a></p></section>`;
  const hasPaths = incident.paths?.length > 0;
  const [what, where] = hasPaths ? ["the ranks took different paths", ""] : describeIncident(incident);
  const kind = incident.class === "poison" ? "bad data" : incident.class;
  return html`<article class="incident">
    <header class=${`card cause ${incident.suspicion ? "warn" : incident.open ? "bad" : "past"}`}>
      <p class="dim">Incident ${incident.id} of ${jobHistory.value.incidents_total} · ${hasPaths ? "disagreement" : kind}${incident.suspicion ? ", suspected" : ""} · attempt ${incident.attempt} · ${moment(incident.at)} · <${LogLink} attempt=${incident.attempt} ranks=${incident.ranks} /></p>
      <h2>${what}</h2>
      ${where && html`<p class="where">${where}</p>`}
      ${hasPaths && html`<${Paths} paths=${incident.paths} />`}
      ${!hasPaths && incident.frames?.length > 0 && html`<pre tabindex="0" aria-label="Where it happened">${plain(incident.frames.join("\n"))}</pre>`}
      <${Cost} incident=${incident} /></header>
    <div class="columns"><div><section class="card"><h2>Why this is the cause</h2><ul class="because">${incident.because.map((reason) => html`<li>${prose(reason)}</li>`)}</ul>${!hasPaths && html`<${Facts} incident=${incident} />`}</section>
      ${found === null ? html`<p class="ghost tall" aria-busy="true"></p>` : found.error ? html`<p class="card dim">${sentence(found.error)} ${sentence(found.hint)}</p>` : html`<${Evidence} incident=${found.value} />`}</div>
      <div><${CostCard} cost=${incident.cost} />
        <section class="card decided"><h2>Decisions</h2><${Decisions} incident=${incident} events=${events} /></section></div></div>
    <nav class="pager" aria-label="Other incidents">${number > 1 ? html`<a href=${address(job, "incidents", number - 1)}>← incident ${number - 1}</a>` : html`<span></span>`}
      ${number < jobHistory.value.incidents_total && html`<a href=${address(job, "incidents", number + 1)}>incident ${number + 1} →</a>`}</nav></article>`;
}

/** One row for each group of ranks that are at the same place. */
function Paths({ paths }) {
  const hasModules = paths.some((path) => path.module);
  const columns = ["ranks", "where", "phase", "step", "collective", ...(hasModules ? ["module"] : [])];
  return html`<div class="scroll" tabindex="0"><table class="paths">
    <thead><tr>${columns.map((name) => html`<th scope="col">${name}</th>`)}</tr></thead>
    <tbody>${paths.map((path) => html`<tr>
      <td>${ranks(path.ranks, path.ranks_total)}</td>
      <td>${plain(describePlace(path))}</td>
      <td>${plain(path.phase ?? "")}</td>
      <td>${path.step || ""}</td>
      <td>${path.collective}${path.bytes !== null && ` of ${path.bytes} bytes`}</td>
      ${hasModules && html`<td>${plain(path.module ?? "")}</td>`}
    </tr>`)}</tbody></table></div>`;
}

function describePlace(path) {
  if (path.exited) return "exited with code 0";
  if (!path.where) return "";
  const line = path.ran_ahead ? `at or before ${path.where}` : path.where;
  return path.inside ? `${line}, inside ${path.inside}` : line;
}

function stepFact(incident) {
  if (incident.step_range) return ["step", [...new Set(incident.step_range)].join(" to ")];
  if (incident.after_step) return ["after step", incident.after_step];
  return ["step", incident.step];
}

function Facts({ incident }) {
  const others = incident.followed_total ?? incident.followed.length;
  const rows = [
    ["rank", incident.rank], [incident.nodes.length > 1 ? "nodes" : "node", incident.nodes.length ? incident.nodes.join(", ") : incident.node], ["where", incident.where], stepFact(incident), ["batch", incident.batch],
    ["collective", incident.collective], ["exit code", incident.exit_code], ["signal", incident.signal], ["exception", incident.exception],
    ["peak memory", incident.peak_rss_bytes ? size(incident.peak_rss_bytes) : null], ["secondary failures", others ? ranks(incident.followed, others) : null],
  ].filter(([, value]) => value !== null && value !== undefined && value !== "");
  return html`<dl class="facts">${rows.map(([name, value]) => html`<div><dt>${name}</dt><dd>${plain(value)}</dd></div>`)}</dl>`;
}

const DECISION_LABELS = {
  "state": (e) => [e.state, e.reason], "incident-opened": (e) => [e.suspicion ? "suspected" : "detected", e.headline], "attempt-ordered": (e) => [`attempt ${e.attempt}`, `scheduled on ${e.nodes.join(", ")}`],
  "incident-closed": (e) => ["closed", e.resolution], "finished": (e) => [e.state, e.reason],
};

/** The coordinator's decisions while the incident was open. */
function Decisions({ incident, events }) {
  const until = (incident.closed_at_s ?? Infinity) + 0.01;
  const decisions = events.filter((e) => e.at >= incident.opened_at_s - 0.01 && e.at <= until && DECISION_LABELS[e.decision]).map((e) => [e.ts, DECISION_LABELS[e.decision](e)]).filter(([, detail]) => detail);
  const [decided, end] = [withoutHeadline(incident.decision, incident.headline), withoutHeadline(incident.resolution, incident.headline)];
  const known = new Set([decided, end]); // shown separately
  const short = [];
  for (const [at, [what, why]] of decisions) {
    const detail = withoutHeadline(why, incident.headline);
    if (!detail ? ["detected", "suspected"].includes(what) : !known.has(detail)) short.push([at, what, detail]);
    known.add(detail);
  }
  return html`${decided && html`<p class="then">${prose(decided)}</p>`}
    <ol>${short.slice(0, 30).map(([at, what, why]) => html`<li><time>${clock(at)}</time><b>${what}</b> ${prose(why)}</li>`)}</ol>
    ${end && html`<p><b>Outcome</b> ${prose(end)}</p>`}`;
}
