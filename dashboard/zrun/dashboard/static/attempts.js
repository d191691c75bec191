// The table of attempts. Rank exits are fetched when a row is expanded.

import { get, jobPath } from "./api.js";
import { html, useEffect, useState } from "./html.js";
import { prose, sentence } from "./prose.js";
import { address, jobHistory, now, over } from "./store.js";
import { number, plain, ranks, span } from "./format.js";

const OUTCOMES = { fault: "failed", refused: "resume refused", finished: "finished", stopped: "stopped", preempted: "preempted" };

export function Attempts() {
  const list = [...jobHistory.value.attempts].reverse();
  const [open, setOpen] = useState(null);
  const [all, showAll] = useState(false);
  if (!list.length) return html`<section class="card"><h2>Attempts</h2><p class="dim">None yet. ${prose(now.value.reason)}</p></section>`;
  return html`<section class="card attempts"><h2>Attempts</h2><div class="scroll" tabindex="0"><table>
    <thead><tr><th scope="col">attempt</th><th scope="col">outcome</th><th scope="col" class="num">steps</th><th scope="col" class="wide">resumed from</th>
      <th scope="col" class="wide">start reason</th><th scope="col" class="num">duration</th><th scope="col"><span class="hidden">ranks</span></th></tr></thead>
    <tbody>${list.slice(0, all ? list.length : 8).map((one) => html`<${Row} key=${one.attempt} one=${one} open=${open === one.attempt}
      toggle=${() => setOpen(open === one.attempt ? null : one.attempt)} />`)}</tbody></table></div>
    ${list.length > 8 && html`<button type="button" class="more" onClick=${() => showAll(!all)}>${all ? "Fewer" : `All ${list.length} attempts`}</button>`}</section>`;
}

/** Where an attempt has resumed from, and what was verified. */
export function describeOrigin(one) {
  const parts = (agreed) => Object.keys(one.resume_checks ?? {}).filter((part) => one.resume_checks[part] === agreed);
  const checked = parts(false).includes("newest") ? ", not from its newest save"
    : parts(false).length ? `, with different ${parts(false).join(" and ")}`
    : parts(true).length === 3 ? ", verified" : parts(true).length ? `, only ${parts(true).join(" and ")} verified` : "";
  return one.started_over ? "the beginning, without its checkpoint" : one.resumed_from ? `step ${number(one.resumed_from.step)}, ${one.resumed_from.tier}${checked}`
    : one.resumed_step ? `step ${number(one.resumed_step)}` : one.resumed_step === 0 ? "the beginning"
      : one.lost_work ? "the beginning, as far as zrun can see" : one.attempt > 1 ? "unknown" : "–";
}

/** The steps that an attempt has completed itself. `live` is newer than the history. */
export function describeSteps(one, live) {
  if (one.watched === false) return "not watched";
  if (one.end_unseen && one.first_step) return `from ${number(one.first_step)}`;
  const last = Math.max(one.completed_step ?? one.last_step ?? 0, live);
  if (last < (one.first_step || (one.resumed_from?.step ?? 0) + 1)) return "–";
  return one.first_step ? `${number(one.first_step)}–${number(last)}` : `to ${number(last)}`;
}

function Row({ one, open, toggle }) {
  const { job, now_s: time } = now.value;
  const incident = one.cause?.replace("incident ", "");
  const running = one.attempt === now.value.attempt && one.first_step && !one.outcome;
  return html`<tr><th scope="row">${one.attempt}</th>
    <td>${OUTCOMES[one.refused_for ? "refused" : one.outcome] ?? (over.value ? "interrupted" : "running")}${incident && html` · <a href=${address(job, "incidents", incident)}>incident ${incident}</a>`}</td>
    <td class="num">${describeSteps(one, running ? now.value.step - 1 : 0)}</td><td class="wide origin">${describeOrigin(one)}</td><td class="wide why">${plain(one.began_because ?? "the launch")}</td>
    <td class="num">${span((one.ended_at_s ?? now.value.ended_at_s ?? time) - one.ordered_at_s)}</td>
    <td>${one.outcome && html`<button type="button" class="plain" aria-expanded=${open} aria-label=${`How the ranks of attempt ${one.attempt} ended`} onClick=${toggle}>ranks</button>`}</td></tr>
    ${open && html`<tr class="inner"><td colspan="7"><${Ends} job=${job} attempt=${one.attempt} /></td></tr>`}`;
}

function Ends({ job, attempt }) {
  const [found, set] = useState(null);
  useEffect(() => { get(jobPath(job, `/attempts/${attempt}`)).then(set); }, [attempt]);
  if (!found) return html`<p class="ghost"></p>`;
  if (found.error) return html`<p class="dim">${sentence(found.error)} ${sentence(found.hint)}</p>`;
  return html`<ul class="ends">${found.value.ends.map((end) => html`<li class=${end.cause ? "first" : ""}><b>${ranks(end.ranks)}</b> ${plain(end.reason)}${end.cause && html` <em>root cause</em>`}</li>`)}</ul>`;
}
