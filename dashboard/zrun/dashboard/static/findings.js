// What the detectors have noticed about the job, such as a slow loader or a leak, newest first.

import { html } from "./html.js";
import { prose } from "./prose.js";
import { jobHistory } from "./store.js";

export function Findings() {
  const findings = [...jobHistory.value.findings ?? []].reverse();
  if (!findings.length) return null;
  return html`<section class="card risks findings" aria-labelledby="findings">
    <header><h2 id="findings">Findings</h2></header>
    <ul tabindex="0" aria-labelledby="findings">${findings.map(({ code, text, hint, current, attempt }) => html`
      <li><code>${code}</code>${!current && html` <span class="dim">earlier, in attempt ${attempt}</span>`}
        <p>${prose(text)}</p>${hint && current && html`<p class="dim">${prose(hint)}</p>`}</li>`)}</ul></section>`;
}
