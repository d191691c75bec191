// The job's time axis: maps machine time to pixels, with ticks at round times of day.

export const LEFT = 56;
export const RIGHT = 14;
export const TICK_INTERVALS = [1, 2, 5, 10, 15, 30, 60, 120, 300, 600, 900, 1800, 3600, 7200, 10800, 21600, 43200, 86400, 172800, 604800];

export function scaleOf(jobHistory, from, to, width) {
  const plotWidth = width - LEFT - RIGHT;
  const x = (at) => Math.round(10 * (LEFT + (plotWidth * (Math.min(Math.max(at, from), to) - from)) / (to - from))) / 10;
  return { from, to, width, x, ticks: ticksOf(wallOffset(jobHistory), from, to, x, Math.max(2, Math.floor(plotWidth / 90))) };
}

/** Machine time pauses while no coordinator runs, so the latest event gives the best wall-clock offset. */
function wallOffset(jobHistory) {
  const dated = [...jobHistory.attempts.map((a) => [a.at, a.ordered_at_s]), ...jobHistory.incidents.map((i) => [i.at, i.opened_at_s]), [jobHistory.submitted, jobHistory.submitted_at_s]];
  const known = dated.filter(([at]) => at).sort((a, b) => b[1] - a[1])[0];
  return known ? Date.parse(known[0]) / 1000 - known[1] : 0;
}

function ticksOf(offset, from, to, x, most) {
  const step = TICK_INTERVALS.find((seconds) => (to - from) / seconds <= most) ?? TICK_INTERVALS.at(-1);
  const zone = new Date((from + offset) * 1000).getTimezoneOffset() * 60;
  const ticks = [];
  for (let wall = Math.ceil((from + offset - zone) / step) * step + zone; wall - offset <= to; wall += step) {
    const at = x(wall - offset);
    if (at > LEFT + 20 && at < x(to) - 14) ticks.push({ x: at, wall: wall * 1000, seconds: step < 60 });
  }
  return ticks;
}
