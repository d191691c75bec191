// The controls of a comparison, and the list of what happened to each of its runs.

import { address, parameter, setParameters } from "./address.js";
import { get } from "./api.js";
import { chartsOf } from "./curves.js";
import { html, useEffect, useState } from "./html.js";
import { MAX_FILTER_LENGTH } from "./store.js";
import { number } from "./format.js";

const MENU_RUNS = 200;
const FEW_EVENTS = 12;

/**
 * Returns the second run's `chart` and its `choices`. Unless the user has chosen one, it is the metric of the same name,
 * or for the first run's loss the second one's. What zrun measures itself is compared only with its like.
 */
export function otherChart(series, chart, otherSeries) {
  const all = chart && otherSeries ? chartsOf(otherSeries) : [];
  const choices = chart?.measured ? [] : all.filter(({ measured }) => !measured);
  const named = (charts, name) => charts.find(({ id }) => id === name);
  const itsLoss = chart?.id === series?.loss?.name ? named(choices, otherSeries?.loss?.name) : undefined;
  return { choices, chart: named(choices, parameter("other_metric")) ?? named(all, chart?.id) ?? itsLoss };
}

/** A menu of the newest runs. If there are more, a search reaches those. */
export function RunMenu({ job }) {
  const [words, setWords] = useState("");
  const [found, setFound] = useState(null);
  const [isLong, setIsLong] = useState(false);
  useEffect(() => {
    let isCurrent = true;
    get(`/api/jobs?${new URLSearchParams({ limit: MENU_RUNS, q: words })}`).then(({ value }) => {
      if (!isCurrent || !value) return;
      setFound(value);
      if (value.total > MENU_RUNS) setIsLong(true);
    });
    return () => { isCurrent = false; };
  }, [words]);
  const chosen = parameter("compare");
  const listed = (found?.jobs ?? []).map((run) => run.job).filter((id) => id !== job);
  const more = found ? found.total - found.jobs.length : 0;
  return html`<label>compare with <select value=${chosen} disabled=${!listed.length && !chosen && !isLong} onChange=${(event) => setParameters({ compare: event.target.value, other_metric: null })}>
      <option value="">none</option>${[...new Set([...listed, chosen])].filter(Boolean).map((id) => html`<option key=${id} value=${id}>${id}</option>`)}
      ${more > 0 && html`<option disabled>and ${number(more)} older, which a search finds</option>`}</select></label>
    ${isLong && html`<input type="search" maxlength=${MAX_FILTER_LENGTH} aria-label="Search the runs in the menu" placeholder="Search runs" value=${words} onInput=${(event) => setWords(event.target.value)} />`}
    ${found && !listed.length && !isLong && html`<span class="dim">To compare runs, use <code>zrun dashboard --all</code>.</span>`}`;
}

export function OtherMetric({ chart, choices }) {
  if (!choices.length) return null;
  return html`<label>its metric <select value=${chart?.id ?? ""} onChange=${(event) => setParameters({ other_metric: event.target.value })}>
    ${!chart && html`<option value="">choose one</option>`}${choices.map(({ id, label }) => html`<option key=${id} value=${id}>${label}</option>`)}</select></label>`;
}

/** Spells out each run's markers, in the order of time. */
export function RunEvents({ runs }) {
  return html`<ul class="run-events" aria-label="Incidents and restarts">${runs.map(({ job, markers }) => {
    const shown = markers?.toSorted((a, b) => a.at - b.at).slice(-FEW_EVENTS) ?? [];
    return html`<li><a href=${address(job)}><b>${job}</b></a>: ${markers?.length === 0 && "no incidents or restarts"}${markers?.length > FEW_EVENTS && "…, "}${shown.map(({ text, incident }, i) => html`${i > 0 && ", "}${incident ? html`<a href=${address(job, "incidents", incident)}>${text}</a>` : text}`)}</li>`;
  })}</ul>`;
}
