// Job actions. Each asks for confirmation and shows the equivalent command.

import { jobPath, post } from "./api.js";
import { plain } from "./format.js";
import { html, useEffect, useRef, useState } from "./html.js";
import { address, now, over, jobHistory } from "./store.js";

const ACTIONS = {
  save: {
    name: "Save now", title: (job) => `Save ${job} now?`, go: "Save",
    text: "All ranks write a checkpoint at the next common step. Training continues.", line: (job) => `zrun save ${job}`,
  },
  stacks: {
    name: "Dump stacks", title: (job) => `Capture the stacks of ${job}?`, go: "Capture",
    text: "Every rank records its stack trace, which takes a few milliseconds. Training continues.", line: (job) => `zrun stacks ${job}`,
  },
  restart: {
    name: "Restart", title: (job) => `Restart ${job}?`, go: "Restart",
    text: "All ranks save at the next common step and exit; a new attempt continues from there. In a hang, zrun does not wait for that save.", line: (job) => `zrun restart ${job}`,
  },
  stop: {
    name: "Stop", title: (job) => `Stop ${job}?`, go: "Stop", danger: true,
    text: "All ranks save at the next common step, then the job ends. It can be resumed from there.", line: (job) => `zrun stop ${job}`,
    option: { name: "Immediately, without saving", body: { now: true }, line: " --now" },
  },
};

export function Actions() {
  const [action, setAction] = useState(null);
  const { job } = now.value;
  if (over.value) {
    const { hint } = jobHistory.value;
    if (hint) return html`<div class="actions">${hint.startsWith("zrun ") ? html`<${Line} text=${hint} />` : html`<p class="next"><b>Next</b> ${plain(hint)}</p>`}</div>`;
    const resumable = now.value.state !== "SUCCEEDED";
    return html`<div class="actions"><${Line} text=${resumable ? `zrun resume ${job}` : `zrun describe ${job}`} /></div>`;
  }
  if (now.value.read_only) return html`<div class="actions"><${Line} text=${`zrun status ${job}`} /></div>`;
  return html`<div class="actions">
    ${Object.entries(ACTIONS).filter(([what]) => now.value.attempt || what === "stop").map(([what, { name, danger }]) => html`<button type="button" class=${danger ? "danger" : ""} onClick=${() => setAction(what)}>${name}</button>`)}
    ${action && html`<${Confirmation} what=${action} done=${() => setAction(null)} />`}</div>`;
}

function Confirmation({ what, done }) {
  const box = useRef();
  const [checked, setChecked] = useState(false);
  const [result, setResult] = useState(null);
  const { title, text, go, danger, line, option } = ACTIONS[what];
  const { job } = now.value;
  const name = jobHistory.value.name || job;
  useEffect(() => box.current.showModal(), []);
  const submit = async (event) => {
    event.preventDefault();
    setResult({ busy: true });
    const { value, error, hint } = await post(jobPath(job, `/${what}`), checked ? option.body : {});
    if (error) {
      setResult({ error, hint });
      return;
    }
    if (what === "stacks") location.assign(`${address(job, "stacks")}?taken=${value.taken}`); // the stacks arrive asynchronously
    box.current?.close();
  };
  return html`<dialog ref=${box} onClose=${done} aria-labelledby="asked"><form onSubmit=${submit}>
    <h2 id="asked">${title(name)}</h2><p>${text}</p>
    ${option && html`<label class="check"><input type="checkbox" checked=${checked} onChange=${(e) => setChecked(e.target.checked)} /> ${option.name}</label>`}
    ${line && html`<p class="dim">Equivalent command</p><${Line} text=${line(job) + (checked ? option.line : "")} />`}
    ${result?.error && html`<p class="error" role="alert">${result.error} ${result.hint}</p>`}
    <footer><button type="button" onClick=${() => box.current.close()}>Cancel</button>
      <button type="submit" class=${danger ? "go danger" : "go"} disabled=${result?.busy}>${go}</button></footer></form></dialog>`;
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
