// The log viewer: server-side filters, paging, live following and ANSI colours.

import { html, useLayoutEffect, useRef, useState } from "./html.js";
import { rankList, useFilter } from "./log-filter.js";
import { MAX_LINES, TAIL, useLines } from "./log-lines.js";
import { sentence } from "./prose.js";
import { now, over, route, jobHistory } from "./store.js";
import { clock, colourSpans, number } from "./format.js";

const LEVELS = [["", "all lines"], ["warning", "warnings and errors"], ["error", "errors"]];

export function LogView() {
  const { job } = route.value;
  const [filter, applyFilter] = useFilter();
  const [follow, setFollow] = useState(!filter.start);
  const { lines, error, hint, hasMore, stoppedEarly, trimmed, busy, asOf, attempt, readOn } = useLines(job, filter, follow && !filter.first);
  // After a restart, "newest" no longer covers the lines in view. Any search must still include them.
  const scope = filter.attempt || (lines?.length && attempt < now.value.attempt ? "all" : "");
  const setFilter = (choices) => applyFilter({ ...choices, attempt: scope });
  const chooseAttempt = ({ target }) => applyFilter({ ...filter, attempt: target.value, typed: false });
  const box = useRef();
  const fromEnd = useRef(null); // where the view was before older lines were added above it
  useLayoutEffect(() => {
    if (!box.current) return;
    if (fromEnd.current !== null) box.current.scrollTop = box.current.scrollHeight - fromEnd.current;
    else if (follow && !filter.first) box.current.scrollTop = box.current.scrollHeight;
    fromEnd.current = null;
  }, [lines]);
  useLayoutEffect(() => {
    if (follow && !filter.first && box.current) box.current.scrollTop = box.current.scrollHeight;
  }, [follow]);
  const showEnd = (start) => {
    setFilter({ ...filter, start, first: false, typed: false, tail: undefined });
    setFollow(!start);
    if (start && box.current) box.current.scrollTop = 0;
  };
  const showMore = () => {
    setFollow(false);
    if (!filter.start) fromEnd.current = box.current.scrollHeight - box.current.scrollTop;
    if (trimmed) setFilter({ ...filter, tail: MAX_LINES + TAIL, reloads: (filter.reloads ?? 0) + 1 });
    else readOn();
  };
  const isBehind = filter.start && hasMore;
  const isPartial = attempt > 0 && now.value.attempt > 1 && filter.attempt !== "all";
  const side = filter.start ? "newer" : "older";
  const hasUnread = hasMore || (trimmed && !filter.start);
  const unread = hasUnread && html`<p class="dim" role="status">${stoppedEarly && !trimmed && `The search stopped early: ${side} lines have not been searched. `}
    <button type="button" disabled=${busy} onClick=${showMore}>${stoppedEarly && !trimmed ? "Search" : "Show"} ${side} lines</button></p>`;
  const change = (name) => (event) => setFilter({ ...filter, [name]: event.target.value, typed: event.type === "input", first: false });
  const onScroll = () => {
    const { scrollTop, scrollHeight, clientHeight } = box.current;
    const atEnd = scrollHeight - scrollTop - clientHeight < 30;
    if (atEnd !== follow) setFollow(atEnd);
  };
  return html`<section class="card log" aria-labelledby="log"><h2 id="log" class="hidden">Log</h2><form class="filters" onSubmit=${(event) => event.preventDefault()}>
      <label>ranks <input name="rank" placeholder="all" title="For example 0,2 or 0-7" size="6" value=${filter.rank} onInput=${change("rank")} /></label>
      <label>attempt <select value=${filter.attempt} onChange=${chooseAttempt}><option value="">newest</option><option value="all">all</option>
        ${[...jobHistory.value.attempts].reverse().map((one) => html`<option value=${one.attempt}>${one.attempt}</option>`)}</select></label>
      <label>show <select value=${filter.level} onChange=${change("level")}>${LEVELS.map(([value, name]) => html`<option value=${value}>${name}</option>`)}</select></label>
      <label class="grow">text <input type="search" name="grep" placeholder="a regular expression" value=${filter.grep} onInput=${change("grep")} /></label>
      <button type="button" aria-pressed=${Boolean(filter.start && !filter.first)} onClick=${() => showEnd(!filter.start || filter.first)}>From the start</button>
      <button type="button" aria-pressed=${filter.first} onClick=${() => setFilter({ ...filter, first: !filter.first })}>First error</button>
      <button type="button" aria-pressed=${follow && !filter.first && !isBehind} disabled=${over.value || filter.first} onClick=${() => (isBehind ? showEnd(false) : setFollow(!follow))}>Follow</button></form>
    ${error && html`<p class="error" role="alert">${sentence(error)} ${sentence(hint)}</p>`}
    ${!filter.start && unread}
    ${lines === null ? html`<p class="ghost tall" aria-busy="true"></p>` : html`<div class="lines-head" aria-hidden="true"><time>time</time><span class="from">rank</span><span class="at">step</span><span>line</span></div>
      <ol class="lines" ref=${box} onScroll=${onScroll} tabindex="0" aria-label="Log lines">
      ${lines.map((line, i) => html`${line.attempt > lines[i - 1]?.attempt && html`<li class="dim">Attempt ${line.attempt}</li>`}<${Line} line=${line} />`)}
      ${!lines.length && !error && html`<li class="dim">${filter.first ? "No errors" : "No matching lines"}${isPartial ? ` in attempt ${attempt}` : ""}${hasMore ? " so far" : ""}.</li>`}</ol>`}
    ${lines?.length === 0 && !error && isPartial && html`<p><button type="button" onClick=${() => applyFilter({ ...filter, attempt: "all" })}>Search all attempts</button></p>`}
    ${filter.start && unread}
    <p class="dim">${lines?.length ? `${number(lines.length)} ${lines.length === 1 ? "line" : "lines"}${asOf ? `, as of ${clock(asOf)}; newer ones may be missing` : hasMore || trimmed ? `, the ${isBehind ? "first" : "newest"} ones` : ""}. ` : ""}Full log: <code>${fullLogCommand(now.value.job, scope, filter.rank)}</code></p></section>`;
}

function fullLogCommand(job, attempt, rank) {
  const options = [["--attempt", attempt], ["--rank", rankList(rank)]].filter(([, value]) => value);
  return ["zrun logs", job, ...options.flat(), "--tail 0"].join(" ");
}

export function Line({ line }) {
  const bad = ["error", "critical"].includes(line.level);
  return html`<li class=${bad ? "bad" : line.level === "warning" ? "warn" : ""}><time>${clock(line.ts)}</time><span class="from">${line.rank}</span><span class="at">${line.step ?? ""}</span>
    <span class="msg">${colourSpans(line.fields ? JSON.stringify(line.fields) : line.msg).map(([text, kind]) => (kind ? html`<span class=${kind}>${text}</span>` : text))}</span></li>`;
}
