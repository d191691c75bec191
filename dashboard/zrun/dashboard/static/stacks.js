// Captures and shows the ranks' stack traces, grouping identical ones.

import { get, jobPath, post } from "./api.js";
import { html, useEffect, useState } from "./html.js";
import { sentence } from "./prose.js";
import { mayControl } from "./session.js";
import { now, over, route } from "./store.js";
import { count, moment, plain, ranks } from "./format.js";

const TRIES = 20;

export function Stacks() {
  const { job } = now.value;
  const [found, set] = useState(null);
  const [busy, setBusy] = useState(false);
  const read = async (newer) => {
    for (let left = TRIES; left > 0; left -= 1) {
      const answer = await get(jobPath(job, "/stacks?or_none=true"));
      if (!newer || answer.value?.taken >= newer || left === 1) {
        set(answer);
        return;
      }
      await new Promise((done) => { setTimeout(done, 300); });
    }
  };
  const take = async () => {
    setBusy(true);
    const { value, error, hint } = await post(jobPath(job, "/stacks"));
    if (error) set({ error, hint });
    else await read(value.taken);
    setBusy(false);
  };
  const taken = route.value.query.get("taken");
  useEffect(() => { read(taken); }, [job, taken]);
  return html`<section class="card stacks"><header><h2>Stacks</h2>${found?.value?.taken && html`<span class="dim">${takenAt(found.value.taken)}</span>`}
      ${!over.value && !now.value.read_only && mayControl.value && html`<button type="button" class="go" disabled=${busy} onClick=${take}>${busy ? "Capturing…" : "Capture stacks"}</button>`}</header>
    ${!found && html`<p class="ghost tall" aria-busy="true"></p>`}
    ${found?.error && html`<p class="error" role="alert">${sentence(found.error)} ${sentence(found.hint)}</p>`}
    ${found?.value && !found.value.taken && html`<p class="dim">${over.value ? "No stacks were captured. For a hang, see its incident." : "No stacks captured yet. Capturing takes a few milliseconds."}</p>`}
    ${found?.value?.taken && html`<${Groups} groups=${found.value.groups} />`}</section>`;
}

/** 20260131-120000-123, in UTC */
function takenAt(name) {
  const [, y, mo, d, h, m, s] = /^(\d{4})(\d\d)(\d\d)-(\d\d)(\d\d)(\d\d)/.exec(name) ?? [];
  return y ? moment(`${y}-${mo}-${d}T${h}:${m}:${s}Z`) : name;
}

export function Groups({ groups }) {
  return html`<div class="groups">${groups.map((group, index) => html`<details open=${index < 3}>
    <summary><b>${count(group.ranks.length, "rank")}</b> <span class="dim">${ranks(group.ranks)}</span><code>${placeIn(group.stack)}</code></summary>
    <pre tabindex="0">${mainThreadFirst(plain(group.stack.trimEnd()))}</pre></details>`)}</div>`;
}

/** faulthandler does not label the main thread, but prints it last. */
function crashedOrMainThread(stack) {
  const threads = stack.split(/^(?=(?:Current thread|Thread) )/m);
  const heading = stack.startsWith("Fatal Python error") ? "Current thread" : '"MainThread"';
  return threads.find((thread) => thread.split("\n")[0].includes(heading)) ?? threads.at(-1);
}

/** Moves the thread that crashed, or else the main thread, before the others. */
function mainThreadFirst(stack) {
  const first = stack.search(/^(?:Current thread|Thread) /m);
  const [main] = crashedOrMainThread(stack).split("\n\n"); // what follows a blank line is not part of it
  const start = stack.indexOf(main);
  if (first < 0 || start <= first) return stack;
  return `${stack.slice(0, first)}${main.trimEnd()}\n\n${stack.slice(first, start).trimEnd()}${stack.slice(start + main.length)}`;
}

/** The innermost frame of the thread that crashed, or else of the main thread. */
export function placeIn(stack) {
  const found = /File "([^"]+)", line (\d+)(?: in (\S+))?|(\S+) \((\S+?):(\d+)\)/.exec(crashedOrMainThread(plain(stack)));
  if (!found) return "";
  const [, file, line, where, name, path, at] = found;
  return `${where ?? name ?? ""} ${(file ?? path).split("/").at(-1)}:${line ?? at}`.trim();
}
