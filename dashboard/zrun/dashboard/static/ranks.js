// The ranks card: unhealthy ranks first, then all ranks as a grid or table.

import { get, jobPath } from "./api.js";
import { Cells } from "./cells.js";
import { bytes } from "./grid.js";
import { html, useEffect, useMemo, useState } from "./html.js";
import { lastHeard, link } from "./link.js";
import { logAddress } from "./log-filter.js";
import { CellMark, CELLS, UNHEALTHY } from "./marks.js";
import { now, over, jobHistory } from "./store.js";
import { clock, count, describeIncident, number, ranks as ranksIn, share, span } from "./format.js";

const FEW = 16;
const PAGE = 100;
const AT_WORK = ["starting", "step", "eval", "save"];

/** Without a connection, the card shows the past. */
const isOutdated = () => link.value === "lost" && !over.value;

export function Ranks() {
  const { ranks } = now.value;
  const cells = useMemo(() => bytes(ranks.states), [ranks.states]);
  const [chosen, choose] = useState(null);
  const view = chosen ?? (ranks.count > FEW ? "state" : "table");
  if (!ranks.count) return html`<section class="card ranks"><h2>Ranks</h2><p class="dim">${over.value ? "The job has ended; the attempts below show how each rank exited." : ["UNKNOWN", "SUSPENDED"].includes(now.value.state) ? "Not known." : "No rank has started yet."}</p></section>`;
  const views = [["state", "State"], ["wait", "Waiting"], ["table", "Table"]];
  return html`<section class="card ranks"><header><h2>Ranks</h2><${Legend} cells=${cells} />
      <div class="choice" role="group" aria-label="Show ranks as">${views.map(([name, title]) => html`
        <button type="button" aria-pressed=${view === name} onClick=${() => choose(name)}>${title}</button>`)}</div></header>
    ${isOutdated() && html`<p class="list-note">This is how the ranks were at ${clock(lastHeard())}. What they do now is unknown.</p>`}
    <${Unhealthy} />
    ${view === "table" ? html`<${Table} />` : html`<${Cells} cells=${cells} waiting=${view === "wait"} />`}</section>`;
}

function Legend({ cells }) {
  const counts = new Array(CELLS.length).fill(0);
  for (const cell of cells) counts[cell] += 1;
  const stalled = now.value.no_progress_s > 0;
  return html`<ul class="legend">${CELLS.map(([name, label], cell) => counts[cell] > 0 && html`<li class=${name}><${CellMark} cell=${cell} />${number(counts[cell])} ${stalled && AT_WORK.includes(name) ? `stalled while ${label}` : label}${isOutdated() && ` at ${clock(lastHeard())}`}</li>`)}</ul>`;
}

/** Unhealthy ranks grouped by state, worst first, followed by stragglers. */
function Unhealthy() {
  const { ranks: { unwell: unhealthy, unwell_total: total }, stragglers } = now.value;
  if (over.value && now.value.state !== "FAILED") return null;
  const groups = Map.groupBy ? Map.groupBy(unhealthy, (one) => one.cell) : new Map(CELLS.map((_, cell) => [cell, unhealthy.filter((one) => one.cell === cell)]).reverse());
  const open = jobHistory.value.incidents.findLast((one) => one.open);
  if (!total && !stragglers.length) return null;
  return html`<ul class="unhealthy" aria-label="Unhealthy ranks">
    ${[...groups].filter(([cell, of]) => cell >= UNHEALTHY && of.length).map(([cell, of]) => html`<li class=${CELLS[cell][0]}><${CellMark} cell=${cell} />
      <span><b>${ranksIn(of.map((one) => one.rank), groups.size === 1 ? total : of.length)}</b> ${CELLS[cell][1]}${cell === 9 && open ? html`<small>${describeIncident(open)[0]}</small>` : ""}</span>
      <a href=${logAddress(of[0].rank)}>log</a></li>`)}
    ${stragglers.map((slow) => html`<li class="slow"><${CellMark} cell=${5} /><span><b>${slow.who}</b> is a straggler<small>${slow.text}</small></span>
      <a href=${logAddress(slow.ranks[0])}>log</a></li>`)}</ul>`;
}

function Table() {
  const { job, ranks, rows } = now.value;
  const [first, setFirst] = useState(0);
  const [found, set] = useState(null);
  const small = rows.length === ranks.count;
  useEffect(() => {
    if (small) return undefined;
    const read = () => document.hidden || get(jobPath(job, `/ranks?first=${first}&count=${PAGE}`)).then(({ value }) => value && set(value.ranks));
    read();
    const timer = setInterval(read, 2000);
    return () => clearInterval(timer);
  }, [job, first, small]);
  const list = small ? rows : found;
  if (!list) return html`<p class="ghost tall" aria-busy="true"></p>`;
  return html`<div class="scroll" tabindex="0"><table class="rank-table"><thead><tr><th scope="col">rank</th><th scope="col">node</th><th scope="col">phase</th>
      <th scope="col" class="num">step</th><th scope="col" class="wide">blocked in</th><th scope="col" class="num">waits</th><th scope="col" class="num wide">cores</th><th scope="col" class="num">progress</th></tr></thead>
    <tbody>${list.map((one) => html`<${Row} key=${one.rank} one=${one} />`)}</tbody></table></div>
    ${ranks.count > PAGE && html`<nav class="pager" aria-label="More ranks"><button type="button" disabled=${!first} onClick=${() => setFirst(first - PAGE)}>Previous</button>
      <span>${first}–${Math.min(first + PAGE, ranks.count) - 1} of ${count(ranks.count, "rank")}</span>
      <button type="button" disabled=${first + PAGE >= ranks.count} onClick=${() => setFirst(first + PAGE)}>Next</button></nav>`}`;
}

function activity(one) {
  if (one.stalled) return one.collective || one.waits_for?.length ? "waiting" : "no progress";
  return one.watched === false ? "not watched" : one.phase.replace("_", " ");
}

function Row({ one }) {
  const alive = one.state === "alive" || one.state === "stopped";
  const doing = one.hung ? "hung" : one.state === "alive" ? activity(one) : one.state === "absent" ? "ended" : one.state;
  const lastProgress = isOutdated() ? `at ${clock(lastHeard() - 1000 * one.age_s)}` : `${span(one.age_s)} ago`;
  return html`<tr class=${one.hung ? "hung" : one.state}><th scope="row"><a href=${logAddress(one.rank)} aria-label=${`log of rank ${one.rank}`}>${one.rank}</a></th>
    <td>${one.node}</td><td>${doing}</td><td class="num">${one.step ? number(one.step) : "–"}</td><td class="wide">${one.collective ?? (one.waits_for?.length ? `GPU, for rank ${one.waits_for.join(", ")}` : one.in_loader ? "data loader" : "–")}</td>
    <td class="num">${alive ? share(one.wait_share, 0) : "–"}</td><td class="num wide">${alive ? one.cpu.toFixed(1) : "–"}</td><td class="num">${alive ? lastProgress : "–"}</td></tr>`;
}
