// The job page: a status header, then the selected tab or incident.

import { Actions } from "./actions.js";
import { address, lastAddress } from "./address.js";
import { Explorer } from "./explorer.js";
import { asShown } from "./freshness.js";
import { html, useEffect } from "./html.js";
import { IncidentPage } from "./incident.js";
import { currentIncident } from "./incident-list.js";
import { recoveries } from "./link.js";
import { LogView } from "./log.js";
import { State } from "./marks.js";
import { Nodes } from "./nodes.js";
import { Overview } from "./overview.js";
import { prose } from "./prose.js";
import { Settings } from "./settings.js";
import { Stacks } from "./stacks.js";
import { now, over, route, jobHistory, loadError } from "./store.js";
import { withoutHeadline, moment, number, plain, share, span } from "./format.js";

const TABS = [["", "Overview"], ["charts", "Charts"], ["log", "Log"], ["stacks", "Stacks"], ["nodes", "Nodes"], ["settings", "Settings"]];
const VIEWS = { charts: Explorer, settings: Settings, log: LogView, stacks: Stacks, nodes: Nodes, incidents: IncidentPage };
const LOADED_ONCE = new Set([Settings, Stacks, IncidentPage]); // these load again when the connection is back

export function JobPage() {
  const { job, part } = route.value;
  const [history, status] = [jobHistory.value, now.value && asShown(now.value)];
  useEffect(() => {
    document.title = status ? `${status.state} ${history?.name || job} · zrun` : "zrun";
  }, [status?.state, history?.name]);
  if (loadError.value) {
    return html`<section class="card nothing"><h1>${loadError.value.error}</h1><p>${prose(loadError.value.hint)}</p><p><a href="#/">All jobs</a></p></section>`;
  }
  if (!history || !status) return html`<div aria-busy="true" class="wait"><p class="ghost title"></p><p class="ghost"></p><section class="card ghost tall"></section></div>`;
  const View = VIEWS[part] ?? Overview;
  const cause = currentIncident();
  const reason = cause ? withoutHeadline(status.reason, cause.headline) : plain(status.reason); // the headline is shown below
  return html`<div class="head">
      <div class="what"><${State} state=${status.state} large /><h1>${history.name || history.job}</h1><code class="id">${history.job}</code></div>
      <${Actions} />
      <p class="reason" role="status">${prose(reason)}</p>
      <${Stall} stall=${status.stall} />
      <${Progress} status=${status} />
    </div>
    <${Warnings} history=${history} status=${status} />
    <nav class="tabs" aria-label="Job sections">${TABS.map(([name, title]) => html`
      <a href=${name === "stacks" ? address(job, name) : lastAddress(job, name)} aria-current=${part === name || (part === "incidents" && !name) ? "page" : null}>${title}</a>`)}</nav>
    <${View} key=${LOADED_ONCE.has(View) ? recoveries.value : null} />`;
}

/** When zrun will act on a stall. If that has an incident, the incident describes it. */
function Stall({ stall }) {
  if (!stall) return null;
  const deadline = stall.ends_at
    ? `Unless it goes on, zrun ${stall.restarts ? "restarts the job" : "ends the attempt"} at ${moment(stall.ends_at)}.`
    : `zrun will not end the attempt: ${stall.why_not_ended}.`;
  return html`<p class="stall">Stall: ${stall.incident ? `no progress for ${span(stall.stalled_s)}` : prose(stall.text)}. ${prose(deadline)}${stall.hint && prose(` Next, ${stall.hint}.`)}</p>`;
}

function Progress({ status }) {
  const { step, total_steps: total, steps_per_s: rate } = status;
  if (!step && !total) return null;
  const { goodput, no_step_s: noStep, no_progress_s: noProgress } = status;
  const overdue = noProgress ? `no progress for ${span(noProgress)}` : noStep ? `no step for ${span(noStep)}` : "";
  const advancing = !over.value && !currentIncident();
  const left = total && rate && advancing ? (total - step) / rate : null;
  return html`<div class="steps">
    ${total && html`<progress max=${total} value=${Math.min(step, total)} aria-label="steps done"></progress>`}
    <p><span><b>step ${number(step)}</b>${total ? ` of ${number(total)}` : ""}</span>${rate && advancing ? html`<span>${span(1 / rate)} per step</span>` : ""}
      ${overdue && html`<span>${overdue}</span>`}
      ${left !== null && left > 0 ? html`<span>about ${span(left)} to go</span>` : ""}
      ${goodput !== null && html`<span>${share(goodput)} of the time in training</span>`}</p></div>`;
}

/** Warnings that do not stop the job. */
function Warnings({ history, status }) {
  const failed = new Map();
  for (const { step, error } of history.save_failures) failed.set(error, [...(failed.get(error) ?? []), step]);
  const texts = [
    ...[...failed].map(([error, steps]) => `${steps.length > 1 ? "The saves of steps" : "The save of step"} ${[...new Set(steps)].join(", ")} failed: ${error}`),
    ...history.quarantined.slice(-5).map((entry) => entry.startsWith("sample ") ? `S${entry.slice(1).split("/")[0]} is replaced by another from now on.` : `Batch ${entry} is skipped from now on.`),
    ...status.warnings,
    ...status.secrets_missing.map((name) => `The coordinator restarted and has no value for ${name}. Run zrun resume ${history.job} to supply it.`),
    ...status.left_behind.map((text) => `Left behind: ${text}`),
  ];
  const losses = (history.bad_losses ?? []).slice(-3);
  if (!texts.length && !losses.length) return null;
  return html`<ul class="notes" aria-label="Warnings">${losses.map((loss) => html`<li class="bad-loss"><b>${plain(loss.text)}.</b>
    ${loss.checkpoint !== null && html` To go back, ${over.value ? "" : "stop the job and "}run <code>zrun resume ${history.job} --step ${loss.checkpoint}</code>`}</li>`)}${texts.map((text) => html`<li>${prose(text)}</li>`)}</ul>`;
}
