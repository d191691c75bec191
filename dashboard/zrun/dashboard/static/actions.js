// Job actions. Each asks for confirmation with the server's forecast of what it will do, and shows the equivalent command.

import { ActionResult, ExitDeadline, usePolled } from "./action-result.js";
import { get, jobPath, post } from "./api.js";
import { html, useEffect, useRef, useState } from "./html.js";
import { prose, sentence } from "./prose.js";
import { mayControl } from "./session.js";
import { now, over, jobHistory } from "./store.js";

const ACTIONS = {
  save: { name: "Save now", title: (job) => `Save ${job} now?`, go: "Save" },
  stacks: {
    name: "Dump stacks", title: (job) => `Capture the stacks of ${job}?`, go: "Capture",
    text: "Every rank records its stack trace, which takes a few milliseconds. Training continues.",
  },
  restart: { name: "Restart", title: (job) => `Restart ${job}?`, go: "Restart" },
  stop: {
    name: "Stop", title: (job) => `Stop ${job}?`, go: "Stop", danger: true,
    option: { name: "Immediately, without saving", body: { now: true }, line: " --now", forecast: "stop_now" },
  },
};

export function Actions() {
  const [request, setRequest] = useState(null);
  const send = async (sent, body) => {
    setRequest(sent);
    const answer = await post(jobPath(now.value.job, `/${sent.what}`), body);
    setRequest((shown) => (shown === sent ? { ...sent, answer } : shown));
  };
  return html`<${Offers} send=${send} />
    ${request && html`<${ActionResult} key=${request.at} request=${request} dismiss=${() => setRequest(null)} />`}
    <${ExitDeadline} />`;
}

function Offers({ send }) {
  const [action, setAction] = useState(null);
  const { job } = now.value;
  if (over.value) {
    const { hint } = jobHistory.value;
    if (hint) return html`<div class="actions">${hint.startsWith("zrun ") ? html`<${Line} text=${hint} />` : html`<p class="next"><b>Next</b> ${prose(hint)}</p>`}</div>`;
    const resumable = now.value.state !== "SUCCEEDED";
    return html`<div class="actions"><${Line} text=${resumable ? `zrun resume ${job}` : `zrun describe ${job}`} /></div>`;
  }
  if (now.value.read_only || !mayControl.value) return html`<div class="actions"><${Line} text=${`zrun status ${job}`} /></div>`;
  return html`<div class="actions">
    ${Object.entries(ACTIONS).filter(([what]) => now.value.attempt || what === "stop").map(([what, { name, danger }]) => html`<button key=${what} type="button" class=${danger ? "danger" : ""} onClick=${() => setAction(what)}>${name}</button>`)}
    ${action && html`<${Confirmation} what=${action} send=${send} done=${() => setAction(null)} />`}</div>`;
}

/** The dialog closes when the request is sent. So Cancel, for as long as it is offered, means that nothing is sent. */
function Confirmation({ what, send, done }) {
  const box = useRef();
  const [checked, setChecked] = useState(false);
  const [isChecking, setIsChecking] = useState(false);
  const [lastCheck, setLastCheck] = useState(null); // it stands until the next polled answer
  const { title, text, go, danger, option } = ACTIONS[what];
  const { job } = now.value;
  const name = jobHistory.value.name || job;
  const answer = usePolled(jobPath(job, "/forecast"));
  const chosen = checked ? option.forecast : what;
  const forecast = text ? { text } : (lastCheck?.replaces === answer ? lastCheck : answer)?.value?.[chosen];
  const refusal = forecast?.refused ? { error: forecast.text, hint: forecast.then } : answer?.error && answer;
  useEffect(() => box.current.showModal(), []);
  const submit = async (event) => {
    event.preventDefault();
    setIsChecking(true);
    const { value, old } = await get(jobPath(job, "/forecast")); // the job may just have come into a state that ignores the request
    if (!box.current?.open) return;
    setIsChecking(false);
    const before = value && !old ? value : { attempt: now.value.attempt }; // the lack of a forecast must not prevent a stop
    if (before[chosen]?.refused) {
      setLastCheck({ value, replaces: answer });
      return;
    }
    box.current.close();
    send({ what, at: Date.now(), attempt: before.attempt, mark: before.save_mark }, checked ? option.body : {});
  };
  return html`<dialog ref=${box} onClose=${done} aria-labelledby="asked"><form onSubmit=${submit}>
    <h2 id="asked">${title(name)}</h2>
    ${!forecast && !refusal && html`<p class="ghost" aria-busy="true"></p>`}
    ${forecast && !forecast.refused && html`<p>${prose(forecast.text)} <b>${prose(forecast.then)}</b></p>`}
    ${refusal && html`<p class="error" role="alert">${prose(refusal.error.replace(/\.?$/, "."))} ${sentence(refusal.hint)}</p>`}
    ${option && html`<label class="check"><input type="checkbox" checked=${checked} disabled=${isChecking} onChange=${(e) => setChecked(e.target.checked)} /> ${option.name}</label>`}
    <p class="dim">Equivalent command</p><${Line} text=${`zrun ${what} ${job}${checked ? option.line : ""}`} />
    <footer><button type="button" autofocus onClick=${() => box.current.close()}>Cancel</button>
      <button type="submit" class=${danger ? "go danger" : "go"} disabled=${!(forecast || answer) || forecast?.refused || isChecking}>${isChecking ? "Checking…" : go}</button></footer></form></dialog>`;
}

/** A command to copy. */
export function Line({ text }) {
  const [copied, set] = useState(false);
  const code = useRef();
  const copy = async () => {
    try {
      await navigator.clipboard.writeText(text);
    } catch { // the clipboard needs HTTPS or localhost: select the text instead
      getSelection().selectAllChildren(code.current);
      return;
    }
    set(true);
    setTimeout(() => set(false), 1500);
  };
  return html`<span class="line"><code ref=${code}>${text}</code><button type="button" onClick=${copy} aria-label=${`Copy: ${text}`}>${copied ? "Copied" : "Copy"}</button></span>`;
}
