// What has become of the last action, and until when the ranks may take to exit.

import { get, jobPath } from "./api.js";
import { describeOrigin } from "./attempts.js";
import { moment, span } from "./format.js";
import { html, useEffect, useRef, useState } from "./html.js";
import { prose, sentence } from "./prose.js";
import { address, jobHistory, now, over } from "./store.js";

const EVERY_MS = 1000;

/** Returns the newest answer to GET `path`, which is repeated until `isFinal(value)`. */
export function usePolled(path, isFinal = () => false) {
  const [answer, setAnswer] = useState(null);
  useEffect(() => {
    let cancelled = false;
    let wait;
    const read = async () => {
      const found = await get(path);
      if (cancelled) return;
      setAnswer(found.old ? { error: "The coordinator is not responding." } : found);
      if (!found.value || !isFinal(found.value)) wait = setTimeout(read, EVERY_MS);
    };
    read();
    return () => {
      cancelled = true;
      clearTimeout(wait);
    };
  }, [path]);
  return answer;
}

/**
 * `request` is { what, at, attempt, mark, answer }: an action that has been sent, its time, the attempt and the save mark
 * from just before it, and the result of `post` once that has come.
 */
export function ActionResult({ request, dismiss }) {
  const { what, at, answer } = request;
  const View = answer?.value ? { save: SaveResult, stacks: StacksResult, restart: RestartResult, stop: StopResult }[what] : Unaccepted;
  return html`<p class="result" role="status" aria-label="Result"><span>Your request of ${moment(at)} · <${View} ...${request} dismiss=${dismiss} /></span>
    ${answer && html`<button type="button" class="plain" onClick=${dismiss}>Dismiss</button>`}</p>`;
}

function Unaccepted({ what, answer }) {
  const name = `${what[0].toUpperCase()}${what.slice(1)}:`;
  if (!answer) return html`<b>${name}</b> sent, and not answered yet. It cannot be taken back, and takes effect when the coordinator responds.`;
  if (answer.away) return html`<b class="error">${name}</b> the coordinator did not answer. Unless the job's state shows its effect, send it again.`;
  return html`<b class="error">${name}</b> ${sentence(answer.error)} ${sentence(answer.hint)}`;
}

/** The stacks arrive asynchronously, and their tab waits for them. */
function StacksResult({ answer, dismiss }) {
  useEffect(() => {
    location.assign(`${address(now.value.job, "stacks")}?taken=${answer.value.taken}`);
    dismiss();
  }, []);
  return html`<b>Stacks:</b> requested`;
}

function SaveResult({ mark }) {
  return mark ? html`<${SaveProgress} mark=${mark} />` : html`<b>Save:</b> requested; the list of checkpoints shows the result`;
}

function SaveProgress({ mark }) {
  const answer = usePolled(jobPath(now.value.job, `/save?mark=${mark}`), ({ state }) => state !== "waiting");
  if (answer?.error) return html`<b>Save:</b> result unknown: ${prose(answer.error)}`;
  const { state, text } = answer?.value ?? { text: "requested" };
  return html`<b class=${["failed", "lost"].includes(state) ? "error" : ""}>Save:</b> ${prose(text)}`;
}

function RestartResult({ attempt }) {
  const next = jobHistory.value.attempts.find((one) => one.attempt > attempt && one.started_at_s !== null);
  if (next?.lost_work) return html`<b>Restart:</b> attempt ${next.attempt} has started over from step 1, as far as zrun can see`;
  if (next) {
    const origin = describeOrigin(next);
    return html`<b>Restart:</b> attempt ${next.attempt} has started${origin === "unknown" ? "" : ` from ${origin}`}`;
  }
  if (over.value) return html`<b class="error">Restart:</b> the job has ended ${now.value.state} before it trained again`;
  return html`<b>Restart:</b> ${now.value.attempt > attempt ? `attempt ${now.value.attempt} is starting` : "requested"}`;
}

function StopResult() {
  const end = useRef(); // the job may be resumed while this is shown
  if (over.value) end.current ??= now.value.state;
  return html`<b>Stop:</b> ${end.current ? `the job ended ${end.current}` : "requested"}`;
}

/** During a stop or a restart, whoever has asked for it. */
export function ExitDeadline() {
  const { exit_within_s: left } = now.value;
  return typeof left === "number" && html`<p class="stall">Ranks that have not exited in ${span(Math.max(left, 1))} are killed.</p>`;
}
