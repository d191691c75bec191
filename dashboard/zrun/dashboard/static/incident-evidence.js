// An incident's evidence: the roll call, tracebacks, stacks and last log lines.

import { count, plain, ranks } from "./format.js";
import { html, useLayoutEffect, useRef } from "./html.js";
import { Groups } from "./stacks.js";
import { address, now } from "./store.js";

const MOST_LINKED_RANKS = 16;
const MOST_LOGS = 8;

export const linkedRanks = (numbers) => (numbers.length <= MOST_LINKED_RANKS ? numbers.filter((rank) => rank >= 0) : []);

/** Links to the log of these ranks in that attempt, or of all ranks if there are none or many. */
export function LogLink({ attempt, ranks: numbers }) {
  const chosen = linkedRanks(numbers);
  return html`<a href=${`${address(now.value.job, "log")}?attempt=${attempt}${chosen.length ? `&rank=${chosen}` : ""}`}>${chosen.length ? `log of ${ranks(chosen)}` : "log"}</a>`;
}

const withoutNumbers = (text) => text.replace(/0x[0-9a-f]+|\d+/gi, "#");

/** Groups texts that have the same key. `source` is the rank whose text is shown, and `differs` says that another's is not the same. */
function groupByText(failures, textOf, keyOf = (text) => text) {
  const groups = new Map();
  for (const failure of failures) {
    const text = textOf(failure);
    if (!text || failure.rank < 0) continue;
    const key = keyOf(text);
    if (!groups.has(key)) groups.set(key, { ranks: [], text, source: failure.rank, differs: false });
    const group = groups.get(key);
    group.ranks.push(failure.rank);
    group.differs ||= text !== group.text;
  }
  return [...groups.values()];
}

/** A text box scrolled to its end. */
function TextTail({ text }) {
  const box = useRef();
  useLayoutEffect(() => { box.current.scrollTop = box.current.scrollHeight; }, [text]);
  return html`<pre tabindex="0" ref=${box}>${plain(text.trimEnd())}</pre>`;
}

/** Shows the root cause before secondary failures. */
export function Evidence({ incident }) {
  const failures = [...incident.failures ?? []].sort((a, b) => (b.rank === incident.rank) - (a.rank === incident.rank));
  const caused = (group) => incident.paths?.length > 0 || incident.ranks.length === 0 || group.ranks.some((rank) => incident.ranks.includes(rank));
  const tracebacks = groupByText(failures, (f) => f.traceback, withoutNumbers); // such as process ids
  const lines = groupByText(failures, (f) => (f.last_lines ?? []).join("\n"));
  const stacks = (incident.stack_groups ?? []).filter((group) => !tracebacks.some(({ text }) => text.trim() === group.stack.trim())); // skip stacks that repeat a traceback
  const part = (title, groups, most = Infinity) => groups.length > 0 && html`<section class="card"><h2>${title}</h2>${groups.sort((a, b) => caused(b) - caused(a)).slice(0, most).map((group) => html`
    <h3>${ranks(group.ranks)}${!caused(group) && html`<span> · secondary failure</span>`}${group.differs && html`<span> · as on rank ${group.source}; the others differ in numbers</span>`}</h3>
    <${TextTail} text=${group.text} />`)}
    ${groups.length > most && html`<p class="dim">Those of ${count(groups.slice(most).flatMap((group) => group.ranks).length, "more rank")} are in the <${LogLink} attempt=${incident.attempt} ranks=${[]} />.</p>`}</section>`;
  const ofNodes = failures.filter((failure) => failure.rank < 0 && failure.last_lines?.length > 0).slice(0, MOST_LOGS); // such as of the setup commands
  return html`${ofNodes.length > 0 && html`<section class="card"><h2>Last output</h2>${ofNodes.map(({ node, message, last_lines: output }) => html`
      <h3>${node}<span> · ${plain(message)}</span></h3><${TextTail} text=${output.join("\n")} />`)}</section>`}
    ${incident.roll_call && html`<section class="card"><h2>Roll call</h2><pre class="rows" tabindex="0">${plain(incident.roll_call.trimEnd())}</pre></section>`}
    ${part("Tracebacks", tracebacks)}
    ${stacks.length > 0 && html`<section class="card stacks"><header><h2>Stacks at that moment</h2><span class="dim">${count(stacks.length, "different stack")}</span></header><${Groups} groups=${stacks} /></section>`}
    ${part("Last log lines", lines, MOST_LOGS)}`;
}
