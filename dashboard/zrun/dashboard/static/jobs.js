// All jobs, the newest first, a page at a time, with a filter.

import { html, useEffect, useRef } from "./html.js";
import { State } from "./marks.js";
import { address, filter, jobs, listIsPolled, loadJobs, PAGE, skip, total } from "./store.js";
import { ago, count, number, plain, size, span } from "./format.js";

const REFRESH_MS = 10_000; // the read-only server sends no events for the list

export function JobList() {
  useEffect(() => {
    const timer = setInterval(() => listIsPolled.value && !document.hidden && loadJobs(), REFRESH_MS);
    return () => clearInterval(timer);
  }, []);
  const filtered = useRef(false); // the field must not vanish while the list is reloaded
  filtered.current ||= filter.value !== "";
  const list = jobs.value;
  const from = skip.value;
  if (list === null) return html`<section class="card wait" aria-busy="true"><h1>Jobs</h1>${[0, 1, 2].map(() => html`<p class="ghost"></p>`)}</section>`;
  if (!list.length && !filtered.current) {
    return html`<section class="card nothing"><h1>No job yet</h1>
      <p>Start one in a terminal; it appears here automatically.</p><pre>zrun launch job.yaml</pre></section>`;
  }
  const measured = list.some((job) => job.disk_bytes); // only by `zrun dashboard`
  return html`<section class="card jobs">
    <header><h1>Jobs</h1><span class="dim">${count(total.value, "job")}</span>
      <input type="search" maxlength="200" aria-label="Filter jobs" placeholder="Filter by name, state or arguments" value=${filter.value}
        onInput=${(event) => { filter.value = event.target.value; loadJobs(0); }} /></header>
    <div class="scroll"><table class="list">
      <thead><tr><th scope="col">job</th><th scope="col">state</th><th scope="col">reason</th><th scope="col">progress</th>
        <th scope="col" class="num wide">last loss</th><th scope="col" class="num wide">duration</th><th scope="col" class="num wide">attempt</th><th scope="col" class="num wide">incidents</th>
        ${measured && html`<th scope="col" class="num wide">disk</th>`}<th scope="col" class="num wide">submitted</th></tr></thead>
      <tbody>${list.map((job) => html`<${Row} key=${job.job} job=${job} command=${tellApart(job, list)} measured=${measured} />`)}</tbody>
    </table></div>
    ${!list.length && html`<p class="quiet-line">No job matches the filter.</p>`}
    ${total.value > PAGE && html`<nav class="pager" aria-label="More jobs">
      <button type="button" disabled=${from === 0} onClick=${() => loadJobs(Math.max(0, from - PAGE))}>Newer</button>
      <span>${from + 1}–${Math.min(from + PAGE, total.value)} of ${number(total.value)}</span>
      <button type="button" disabled=${from + PAGE >= total.value} onClick=${() => loadJobs(from + PAGE)}>Older</button></nav>`}
  </section>`;
}

/** The job's command, or only the options in which it differs from others of its name. */
function tellApart(job, list) {
  const parts = ({ command }) => plain(command).split(/ (?=--?[a-zA-Z]|[\w.]+=)(?=(?:[^']*'[^']*')*[^']*$)/); // before each option outside quotes
  const [own, others] = [parts(job), list.filter((one) => one.name === job.name).map(parts)];
  const differing = own.filter((part) => !others.every((other) => other.includes(part)));
  return (differing.length && differing.length < own.length ? ["…", ...differing] : own).join(" ");
}

function Row({ job, command, measured }) {
  const part = job.total_steps ? Math.min(1, job.step / job.total_steps) : null;
  return html`<tr>
    <th scope="row"><a href=${address(job.job)}>${job.name}</a><small>${job.job}</small>
      ${job.command && html`<code class="command" title=${plain(job.command)}>${command}</code>`}</th>
    <td><${State} state=${job.state} /></td>
    <td class="why" title=${plain(job.reason)}><p>${plain(job.reason)}</p>${job.no_progress_s > 0 && html`<p class="bad">no progress for ${span(job.no_progress_s)}</p>`}${job.bad_loss && html`<p class="bad">${plain(job.bad_loss)}</p>`}</td>
    <td class="done"><small>${job.total_steps ? `${number(job.step)} of ${number(job.total_steps)}` : job.step ? `step ${number(job.step)}` : "–"}</small>
      ${part !== null && html`<progress max="1" value=${part} aria-label=${`${job.name}: steps done`}></progress>`}</td>
    <td class=${`num wide${typeof job.loss?.value === "string" ? " bad" : ""}`} title=${job.loss && `${job.loss.name} at step ${number(job.loss.step)}${job.loss.rank === undefined ? "" : `, from rank ${job.loss.rank}`}`}>${number(job.loss?.value)}</td>
    <td class="num wide">${span(job.duration_s)}</td><td class="num wide">${job.attempt || "–"}</td><td class="num wide">${job.incidents || "–"}</td>
    ${measured && html`<td class="num wide">${job.disk_bytes ? `${job.disk_exact ? "" : "≥ "}${size(job.disk_bytes)}` : "–"}</td>`}
    <td class="num wide">${ago(job.submitted)}</td></tr>`;
}
