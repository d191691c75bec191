// All jobs, the newest first, a page at a time, with a filter.

import { setParameters } from "./address.js";
import { asShown } from "./freshness.js";
import { html, useEffect, useRef } from "./html.js";
import { State } from "./marks.js";
import { prose } from "./prose.js";
import { address, filter, jobs, listed, listError, listIsPolled, loadJobs, MAX_FILTER_LENGTH, PAGE, total } from "./store.js";
import { ago, count, number, plain, size, span } from "./format.js";

const REFRESH_MS = 10_000; // the read-only server sends no events for the list

export function JobList() {
  useEffect(() => {
    const timer = setInterval(() => (listIsPolled.value || listError.value) && !document.hidden && loadJobs(), REFRESH_MS);
    return () => clearInterval(timer);
  }, []);
  const words = filter.value.trim();
  const isAnswered = listed.value?.words === words;
  const list = useRows(words, isAnswered);
  if (list === null && listError.value) return html`<section class="card nothing"><h1>${listError.value}</h1></section>`;
  if (list === null) return html`<section class="card wait" aria-busy="true"><h1>Jobs</h1>${[0, 1, 2].map(() => html`<p class="ghost"></p>`)}</section>`;
  if (!list.length && isAnswered && !filter.value) {
    return html`<section class="card nothing"><h1>No job yet</h1>
      <p>Start one in a terminal; it appears here automatically.</p><pre>zrun launch job.yaml</pre></section>`;
  }
  const measured = list.some((job) => job.disk_bytes); // only by `zrun dashboard`
  return html`<section class="card jobs">
    <header><h1>Jobs</h1><span class="dim">${isAnswered ? count(total.value, "job") : !listError.value && "searching…"}</span>
      <input type="search" maxlength=${MAX_FILTER_LENGTH} aria-label="Filter jobs" placeholder="Filter by name, state, reason or arguments" value=${filter.value}
        onInput=${(event) => setParameters({ q: event.target.value, page: null })} /></header>
    ${listError.value && html`<p class="list-note" role="status">${listError.value} Only jobs that were loaded before are shown, as they were then.</p>`}
    <div class="scroll"><table class="list">
      <thead><tr><th scope="col">job</th><th scope="col">state</th><th scope="col">reason</th><th scope="col">progress</th>
        <th scope="col" class="num wide">last loss</th><th scope="col" class="num wide">duration</th><th scope="col" class="num wide">attempt</th><th scope="col" class="num wide">incidents</th>
        ${measured && html`<th scope="col" class="num wide">disk</th>`}<th scope="col" class="num wide">submitted</th></tr></thead>
      <tbody>${list.map((job) => html`<${Row} key=${job.job} job=${asShown(job)} command=${tellApart(job, list)} measured=${measured} />`)}</tbody>
    </table></div>
    ${!list.length && (isAnswered || listError.value) && html`<p class="quiet-line">No ${isAnswered ? "" : "loaded "}job matches the filter.</p>`}
    ${isAnswered && total.value > PAGE && html`<${Pager} from=${listed.value.skip} />`}
  </section>`;
}

/** The server's answer to the filter. Until that comes, or if it never does, the matches among the rows at hand. */
function useRows(words, isAnswered) {
  const unfiltered = useRef([]);
  if (listed.value?.words === "") unfiltered.current = jobs.value;
  if (isAnswered || jobs.value === null) return jobs.value;
  const atHand = new Map([...unfiltered.current, ...jobs.value].map((job) => [job.job, job]));
  return [...atHand.values()].filter((row) => {
    const job = asShown(row);
    const text = [job.job, job.name, job.state, job.command, job.reason, job.bad_loss].join(" ").toLowerCase();
    return words.toLowerCase().split(/\s+/).every((word) => text.includes(word));
  });
}

function Pager({ from }) {
  const page = from / PAGE + 1;
  return html`<nav class="pager" aria-label="More jobs">
    <button type="button" disabled=${page === 1} onClick=${() => setParameters({ page: page > 2 && page - 1 })}>Newer</button>
    <span>${from + 1}–${Math.min(from + PAGE, total.value)} of ${number(total.value)}</span>
    <button type="button" disabled=${from + PAGE >= total.value} onClick=${() => setParameters({ page: page + 1 })}>Older</button></nav>`;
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
    <td class="why" title=${plain(job.reason)}><p>${prose(job.reason)}</p>${job.no_progress_s > 0 && html`<p class="bad">no progress for ${span(job.no_progress_s)}</p>`}${job.bad_loss && html`<p class="bad">${plain(job.bad_loss)}</p>`}</td>
    <td class="done"><small>${job.total_steps ? `${number(job.step)} of ${number(job.total_steps)}` : job.step ? `step ${number(job.step)}` : "–"}</small>
      ${part !== null && html`<progress max="1" value=${part} aria-label=${`${job.name}: steps done`}></progress>`}</td>
    <td class=${`num wide${typeof job.loss?.value === "string" ? " bad" : ""}`} title=${job.loss && `${job.loss.name} at step ${number(job.loss.step)}${job.loss.rank === undefined ? "" : `, from rank ${job.loss.rank}`}`}>${number(job.loss?.value)}</td>
    <td class="num wide">${span(job.duration_s)}</td><td class="num wide">${job.attempt || "–"}</td><td class="num wide">${job.incidents || "–"}</td>
    ${measured && html`<td class="num wide">${job.disk_bytes ? `${job.disk_exact ? "" : "≥ "}${size(job.disk_bytes)}` : "–"}</td>`}
    <td class="num wide">${ago(job.submitted)}</td></tr>`;
}
