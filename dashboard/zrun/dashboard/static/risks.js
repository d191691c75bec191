// The job's resume risks, each with its fix.

import { html } from "./html.js";
import { prose } from "./prose.js";
import { jobHistory } from "./store.js";

export function Risks() {
  const risks = jobHistory.value.resume_risks;
  if (!risks.length) return null;
  return html`<section class="card risks" aria-labelledby="risks">
    <header><h2 id="risks">Resume risks</h2><span class="dim">${risks.length} found</span></header>
    <ul tabindex="0" aria-labelledby="risks">${risks.map(({ code, what, hint }) => html`
      <li><code>${code}</code><p>${prose(what)}</p>${hint && html`<p class="dim">${prose(hint)}</p>`}</li>`)}</ul></section>`;
}
