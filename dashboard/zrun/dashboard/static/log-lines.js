// Loads the lines of the log viewer: a page at a time, and new ones as they come.

import { get, jobPath } from "./api.js";
import { useEffect, useRef, useState } from "./html.js";
import { rankList } from "./log-filter.js";
import { over } from "./store.js";

export const TAIL = 400;
export const MAX_LINES = 3000;
const EVERY_MS = 1000;

function logsPath(job, filter, place) {
  const wanted = { tail: filter.tail ?? TAIL, from_start: filter.start || "", rank: rankList(filter.rank), attempt: filter.attempt, level: filter.level, grep: filter.grep, first_error: filter.first || "", follow: filter.first ? "" : true, ...place };
  const query = new URLSearchParams(Object.entries(wanted).filter(([, value]) => value !== "" && value !== undefined));
  return jobPath(job, `/logs?${query}`);
}

/** The request with which the tab opens. */
export const newestLinesPath = (job, choices) => logsPath(job, { rank: "", attempt: "", level: "", grep: "", ...choices }, {});

/**
 * Loads the lines for a filter, then polls for new ones. Loaded lines stay visible if a poll fails.
 * While `hasMore`, `readOn` adds the next page: the older lines, or with `filter.start` the newer ones.
 * `trimmed` says that following has pushed out the oldest lines, so that the next page would leave a gap.
 * `attempt` is the one with which the lines have begun. Following goes on into later ones, unless the filter names one.
 * `asOf` is the time of the last read, if the log may have grown since and cannot be read now.
 */
export function useLines(job, filter, follow) {
  const [found, set] = useState({ lines: null });
  const live = useRef();
  live.current = follow;
  useEffect(() => {
    let cursor;
    let page;
    let cancelled = false;
    let wait;
    let readAt;
    let isComplete = false; // it was last read after the job's end
    const paging = (value) => {
      page = value.next_page;
      return { hasMore: Boolean(page), stoppedEarly: value.stopped_early, readOn };
    };
    const readOn = async () => {
      set((before) => ({ ...before, busy: true }));
      const { value, error, hint } = await get(logsPath(job, filter, { page }));
      if (cancelled) return;
      if (error) return set((before) => ({ ...before, busy: false, error, hint }));
      if (filter.start) cursor = value.cursor;
      const next = paging(value);
      set((before) => ({ ...next, attempt: before.attempt, trimmed: before.trimmed, lines: filter.start ? [...before.lines, ...value.lines] : [...value.lines, ...before.lines] }));
    };
    const append = (before, lines) => {
      const all = [...before.lines, ...lines];
      return { ...before, error: undefined, lines: all.slice(-MAX_LINES), trimmed: before.trimmed || all.length > MAX_LINES };
    };
    const read = async () => {
      const fresh = cursor === undefined;
      const hasEnded = over.peek(); // then its coordinator is about to exit, so read the rest even if paused
      if (fresh || (((live.current && !document.hidden) || (hasEnded && !isComplete)) && !(filter.start && page))) {
        const { value, error, hint, old, away } = await get(logsPath(job, filter, { after: cursor }), { superseded: true });
        if (cancelled) return;
        if (!error) [readAt, isComplete] = [Date.now(), hasEnded];
        const asOf = error && !isComplete ? readAt : undefined;
        set((before) => (before.asOf === asOf ? before : { ...before, asOf }));
        if (error) {
          if (fresh || !away) set((before) => ({ ...(fresh ? { lines: [] } : before), error, hint })); // otherwise the connection banner reports it
        } else if (fresh) {
          cursor = value.cursor;
          set({ lines: value.lines, attempt: value.attempt, ...paging(value) });
        } else if (!old) {
          cursor = value.cursor;
          set((before) => (value.lines.length || before.error ? append(before, value.lines) : before));
        }
        if (cursor === undefined && !away) return; // rejected, or a one-shot query
      }
      wait = setTimeout(read, EVERY_MS);
    };
    set((before) => ({ lines: before.lines })); // the previous filter's pages are of no use
    wait = setTimeout(read, filter.typed ? 250 : 0);
    return () => {
      cancelled = true;
      clearTimeout(wait);
    };
  }, [job, JSON.stringify(filter)]);
  return found;
}
