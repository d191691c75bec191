// The log viewer: server-side filters, live following and ANSI colours.

import { get, jobPath } from "./api.js";
import { html, useEffect, useLayoutEffect, useRef, useState } from "./html.js";
import { now, over, route, jobHistory } from "./store.js";
import { clock, colourSpans, number } from "./format.js";

const TAIL = 400;
const MAX_LINES = 3000;
const EVERY_MS = 1000;
const LEVELS = [["", "all lines"], ["warning", "warnings and errors"], ["error", "errors"]];

function logsPath(job, filter, cursor) {
  const wanted = { tail: TAIL, rank: filter.rank.replace(/\s/g, ""), attempt: filter.attempt, level: filter.level, grep: filter.grep, first_error: filter.first || "", follow: filter.first ? "" : true, after: cursor };
  const query = new URLSearchParams(Object.entries(wanted).filter(([, value]) => value !== "" && value !== undefined));
  return jobPath(job, `/logs?${query}`);
}

/** Loads the lines for a filter, then polls for new ones. Loaded lines stay visible if a poll fails. */
function useLines(job, filter, follow) {
  const [found, set] = useState({ lines: null });
  const live = useRef();
  live.current = follow;
  useEffect(() => {
    let cursor;
    let cancelled = false;
    let wait;
    const read = async () => {
      if (cursor === undefined || (live.current && !document.hidden)) {
        const fresh = cursor === undefined;
        const { value, error, hint, old, away } = await get(logsPath(job, filter, cursor));
        if (cancelled) return;
        if (error) {
          if (fresh || !away) set((before) => ({ lines: fresh ? [] : before.lines, error, hint })); // otherwise the connection banner reports it
        } else if (!old || fresh) {
          cursor = value.cursor;
          set((before) => (fresh || value.lines.length || before.error ? { lines: [...(fresh ? [] : before.lines), ...value.lines].slice(-MAX_LINES) } : before));
        }
        if (cursor === undefined && !away) return; // rejected, or a one-shot query
      }
      wait = setTimeout(read, EVERY_MS);
    };
    wait = setTimeout(read, filter.typed ? 250 : 0);
    return () => {
      cancelled = true;
      clearTimeout(wait);
    };
  }, [job, JSON.stringify(filter)]);
  return found;
}

export function LogView() {
  const { job, query } = route.value;
  const [filter, setFilter] = useState({ rank: query.get("rank") ?? "", attempt: query.get("attempt") ?? "", level: "", grep: "", first: query.has("first") });
  const [follow, setFollow] = useState(true);
  const { lines, error, hint } = useLines(job, filter, follow && !filter.first);
  const box = useRef();
  useLayoutEffect(() => {
    if (follow && !filter.first && box.current) box.current.scrollTop = box.current.scrollHeight;
  }, [lines, follow]);
  const change = (name) => (event) => setFilter({ ...filter, [name]: event.target.value, typed: event.type === "input", first: false });
  const onScroll = () => {
    const { scrollTop, scrollHeight, clientHeight } = box.current;
    const atEnd = scrollHeight - scrollTop - clientHeight < 30;
    if (atEnd !== follow) setFollow(atEnd);
  };
  return html`<section class="card log" aria-labelledby="log"><h2 id="log" class="hidden">Log</h2><form class="filters" onSubmit=${(event) => event.preventDefault()}>
      <label>ranks <input name="rank" inputmode="numeric" placeholder="all" pattern="[0-9, ]*" size="6" value=${filter.rank} onInput=${change("rank")} /></label>
      <label>attempt <select value=${filter.attempt} onChange=${change("attempt")}><option value="">newest</option>
        ${[...jobHistory.value.attempts].reverse().map((one) => html`<option value=${one.attempt}>${one.attempt}</option>`)}</select></label>
      <label>show <select value=${filter.level} onChange=${change("level")}>${LEVELS.map(([value, name]) => html`<option value=${value}>${name}</option>`)}</select></label>
      <label class="grow">text <input type="search" name="grep" placeholder="a regular expression" value=${filter.grep} onInput=${change("grep")} /></label>
      <button type="button" aria-pressed=${filter.first} onClick=${() => setFilter({ ...filter, first: !filter.first })}>First error</button>
      <button type="button" aria-pressed=${follow && !filter.first} disabled=${over.value || filter.first} onClick=${() => setFollow(!follow)}>Follow</button></form>
    ${error && html`<p class="error" role="alert">${error} ${hint}</p>`}
    ${lines === null ? html`<p class="ghost tall" aria-busy="true"></p>` : html`<div class="lines-head" aria-hidden="true"><time>time</time><span class="from">rank</span><span class="at">step</span><span>line</span></div>
      <ol class="lines" ref=${box} onScroll=${onScroll} tabindex="0" aria-label="Log lines">
      ${lines.map((line) => html`<${Line} line=${line} />`)}${!lines.length && !error && html`<li class="dim">${filter.first ? "No errors in the log." : "No matching lines."}</li>`}</ol>`}
    <p class="dim">${lines?.length ? `${number(lines.length)} lines${lines.length >= TAIL ? ", the newest ones" : ""}. ` : ""}Full log: <code>zrun logs ${now.value.job}</code></p></section>`;
}

export function Line({ line }) {
  const bad = ["error", "critical"].includes(line.level);
  return html`<li class=${bad ? "bad" : line.level === "warning" ? "warn" : ""}><time>${clock(line.ts)}</time><span class="from">${line.rank}</span><span class="at">${line.step ?? ""}</span>
    <span class="msg">${colourSpans(line.fields ? JSON.stringify(line.fields) : line.msg).map(([text, kind]) => (kind ? html`<span class=${kind}>${text}</span>` : text))}</span></li>`;
}
