// The job's command and its resolved job file.

import { Line } from "./actions.js";
import { get, jobPath } from "./api.js";
import { html, useEffect, useState } from "./html.js";
import { prose } from "./prose.js";
import { now } from "./store.js";
import { plain } from "./format.js";

export function Settings() {
  const { job, attempt } = now.value;
  const [response, setResponse] = useState(null);
  useEffect(() => { get(jobPath(job, "/settings")).then(setResponse); }, [job, attempt]); // a resume may change them
  if (!response) return html`<section class="card ghost tall" aria-busy="true"></section>`;
  if (response.error) return html`<p class="card error" role="alert">${response.error} ${prose(response.hint)}</p>`;
  const { command, workdir, run_dir: runDir, job_file: jobFile } = response.value;
  return html`<section class="card settings"><h2>Command</h2><${Line} text=${command} />
      <dl class="facts"><div><dt>working directory</dt><dd>${plain(workdir)}</dd></div><div><dt>run directory</dt><dd>${plain(runDir)}</dd></div></dl></section>
    <section class="card settings"><header><h2>Job file</h2><span class="dim">with defaults, without the values of secrets</span></header>
      <pre class="rows">${jobFile}</pre></section>`;
}
