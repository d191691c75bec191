// The rank grid, with mouse and keyboard navigation and details of the selected cell.

import { get, jobPath } from "./api.js";
import { colour } from "./charts.js";
import { byNode, bytes, indexAt, layout, nodesOf, paint, placeOf } from "./grid.js";
import { html, useEffect, useLayoutEffect, useMemo, useRef, useState } from "./html.js";
import { logAddress } from "./log-filter.js";
import { CELLS, UNHEALTHY } from "./marks.js";
import { now } from "./store.js";
import { number, share, span } from "./format.js";

const MANY = 2000;
const COLOURS = {
  absent: "--faint", starting: "--dim", step: "--run", eval: "--curve", save: "--curve", own: "--curve", finished: "--good", stopped: "--warn",
  silent: "--bad", suspect: "--bad", failed: "--bad",
};

function coloursNow() {
  const style = getComputedStyle(document.documentElement);
  return Object.fromEntries(Object.entries(COLOURS).map(([name, from]) => [name, colour(style.getPropertyValue(from))]));
}

export function Cells({ cells, waiting }) {
  const { ranks } = now.value;
  const [nodes, setNodes] = useState(ranks.count > MANY);
  const [chosen, move] = useState(null);
  const [width, setWidth] = useState(0);
  const canvas = useRef();
  const waits = useMemo(() => bytes(ranks.waits), [ranks.waits]);
  const ranges = useMemo(() => nodesOf(ranks.seats), [String(ranks.seats)]);
  const group = ranks.seats.length === 1 ? ranges[0][1] : 1;
  const rankAt = (index) => (nodes ? ranges[index][0] : index);
  const [shown, shownWaits] = useMemo(() => (nodes ? [byNode(cells, ranges), waiting && byNode(waits, ranges)] : [cells, waits]), [cells, waiting && waits, nodes, ranges]);
  const cursor = chosen !== null && chosen < shown.length ? chosen : null; // the next attempt may have fewer
  const place = useMemo(() => layout(shown.length, width || 600, nodes ? 1 : group), [shown.length, width, nodes, group]);
  useLayoutEffect(() => {
    const watch = new ResizeObserver(([{ contentRect }]) => setWidth(Math.floor(contentRect.width)));
    watch.observe(canvas.current);
    return () => watch.disconnect();
  }, []);
  const drawn = useRef(null);
  const [colours, setColours] = useState(coloursNow);
  useLayoutEffect(() => {
    drawn.current = paint(canvas.current, shown, waiting ? shownWaits : null, place, colours, drawn.current);
  }, [shown, waiting && shownWaits, place, colours]);
  useEffect(() => {
    const dark = matchMedia("(prefers-color-scheme: dark)");
    const change = () => setColours(coloursNow());
    dark.addEventListener("change", change);
    return () => dark.removeEventListener("change", change);
  }, []);
  const worst = () => shown.reduce((best, cell, index) => (cell > shown[best] ? index : best), 0);
  const onKey = (event) => {
    const steps = { ArrowRight: 1, ArrowLeft: -1, ArrowDown: place.columns, ArrowUp: -place.columns };
    const from = cursor ?? 0;
    const to = event.key in steps ? (cursor === null ? 0 : from + steps[event.key]) : event.key === "Home" ? 0 : event.key === "End" ? shown.length - 1 : event.key === "w" ? worst() : null;
    if (to === null) {
      if (event.key === "Enter" && cursor !== null) location.assign(logAddress(rankAt(cursor)));
      return;
    }
    event.preventDefault();
    move(Math.max(0, Math.min(shown.length - 1, to)));
  };
  const onPoint = (event) => {
    const box = canvas.current.getBoundingClientRect();
    const index = indexAt(event.clientX - box.left, event.clientY - box.top, place, shown.length);
    if (index !== null) move(index);
  };
  const unhealthy = shown.reduce((sum, cell) => sum + (cell >= UNHEALTHY ? 1 : 0), 0);
  const what = nodes ? "nodes" : "ranks";
  const [left, top] = cursor === null ? [0, 0] : placeOf(cursor, place);
  return html`<div class="cells"><canvas ref=${canvas} class="grid" style=${`height:${place.height}px`} tabindex="0" role="application" aria-describedby="cell-details"
      aria-label=${`${number(shown.length)} ${what}, ${unhealthy} unhealthy. Arrow keys move, w goes to the worst, Enter opens its log.`} onClick=${onPoint} onKeyDown=${onKey}></canvas>
      ${cursor !== null && html`<i class="cursor" style=${`left:${left - 3}px;top:${top - 3}px;width:${place.pitch + 3}px;height:${place.pitch + 3}px`}></i>`}</div>
    <div class="cell-details"><${CellDetails} waiting=${waiting} rank=${cursor === null ? null : rankAt(cursor)} nodes=${nodes} cell=${cursor === null ? null : shown[cursor]} />
      ${unhealthy > 0 && html`<button type="button" class="plain" onClick=${() => move(worst())}>Go to the worst</button>`}
      ${ranks.count > ranges.length && ranks.count > 64 && html`<button type="button" class="plain" onClick=${() => { setNodes(!nodes); move(null); }}>${nodes ? "One cell per rank" : "One cell per node"}</button>`}</div>`;
}

/** Details of the selected rank (or a node's first rank), fetched once the cursor rests. */
function CellDetails({ waiting, rank, nodes, cell }) {
  const { job } = now.value;
  const [found, set] = useState(null);
  useEffect(() => {
    set(null);
    if (rank === null) return undefined;
    const wait = setTimeout(() => get(jobPath(job, `/ranks?first=${rank}&count=1`)).then(({ value }) => set(value?.ranks[0] ?? null)), 120);
    return () => clearTimeout(wait);
  }, [rank]);
  if (rank === null) return html`<p id="cell-details" class="dim">${waiting ? "Paler ranks wait less: the palest is the slowest." : "Select a cell for details."}</p>`;
  return html`<p id="cell-details" role="status"><b>${!nodes ? `rank ${rank}` : found ? `node ${found.node}` : `node of rank ${rank}`}</b> ${CELLS[cell][1]}${" "}
    ${found && html`<span>· ${nodes ? `from rank ${rank}` : found.node}, step ${number(found.step)}${found.collective ? `, in ${found.collective}` : ""}, last progress ${span(found.age_s)} ago${found.wait_share === null ? "" : `, waits ${share(found.wait_share, 0)}`}</span>${" "}
    <a href=${logAddress(rank)}>log</a>`}</p>`;
}
