// A single job's coordinator exits a few seconds after the job. This fetches what the user will want to read by then.

import { lastQuery, route } from "./address.js";
import { get, jobPath } from "./api.js";
import { computed, effect } from "./html.js";
import { linkedRanks } from "./incident-evidence.js";
import { choicesIn } from "./log-filter.js";
import { newestLinesPath } from "./log-lines.js";
import { jobHistory, now, over } from "./store.js";

const JUST_ENDED_S = 30;
const MAX_INCIDENTS = 10;
const MAX_LOGS = 20;

/** Puts the responses in the cache, the most useful first. The paths must be those that the views ask for. */
function fetchEvidence({ job, attempt, ranks, rows }, { incidents }, logQuery) {
  const [last, ...earlier] = incidents.slice(-MAX_INCIDENTS).reverse();
  const incidentPath = ({ id }) => jobPath(job, `/incidents/${id}`);
  const paths = [
    last && incidentPath(last),
    newestLinesPath(job, choicesIn(logQuery)), // the Log tab opens with its last filter
    newestLinesPath(job),
    last && jobPath(job, "/events?tail=2000"),
    last && newestLinesPath(job, { attempt: last.attempt, rank: String(linkedRanks(last.ranks)) }),
    ...[...ranks.unwell, ...rows].slice(0, MAX_LOGS).map(({ rank }) => newestLinesPath(job, { attempt, rank: String(rank) })),
    attempt && jobPath(job, `/attempts/${attempt}`),
    ...earlier.map(incidentPath),
    ...["/settings", "/nodes", "/stacks?or_none=true"].map((rest) => jobPath(job, rest)),
  ];
  for (const path of new Set(paths.filter(Boolean))) get(path);
}

export function keepEvidence() {
  const justEnded = computed(() => {
    const status = now.value;
    return over.value && jobHistory.value && !status.read_only && status.now_s - status.ended_at_s < JUST_ENDED_S ? status.job : "";
  });
  effect(() => {
    if (justEnded.value) fetchEvidence(now.peek(), jobHistory.peek(), lastQuery(justEnded.value, "log", route.peek()));
  });
}
