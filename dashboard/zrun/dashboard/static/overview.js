// The job overview: timeline, incidents, ranks, attempts, goodput and checkpoints.

import { Attempts } from "./attempts.js";
import { Findings } from "./findings.js";
import { html } from "./html.js";
import { IncidentList, Now } from "./incident-list.js";
import { Ranks } from "./ranks.js";
import { Risks } from "./risks.js";
import { Checkpoints, Goodput } from "./goodput.js";
import { over, jobHistory } from "./store.js";
import { Timeline } from "./timeline.js";

export function Overview() {
  if (!jobHistory.value.attempts.length) {
    return html`<section class="card nothing"><h2>${over.value ? "The job ended before it started." : "Nothing has run yet."}</h2>
      <p class="dim">${over.value ? "" : "The job starts automatically; the line above shows what it is waiting for."}</p></section>`;
  }
  return html`<${Now} />
    <${Findings} />
    <${Risks} />
    <section class="card story" aria-labelledby="story"><${Timeline} /><${IncidentList} /></section>
    <div class="columns"><div><${Ranks} /><${Attempts} /></div><div class="side"><${Goodput} /><${Checkpoints} /></div></div>`;
}
