// The address, #/JOB/part/rest?name=value, which holds all that a reload or a copied link should bring back.
// A page that belongs to no job is #/-/part, and the list of jobs is #/.

import { signal } from "./html.js";

const NO_JOB = "-";
const STORAGE_PREFIX = "zrun-parameters ";

/** { job, part, rest, query, malformed } */
export const route = signal(parse(location.hash));

function parse(hash) {
  const [, path, search = ""] = /^#?\/?([^?]*)(?:\?(.*))?$/s.exec(hash);
  const query = new URLSearchParams(search);
  try {
    const [job, part = "", rest = ""] = path.split("/").map(decodeURIComponent);
    return { job: job === NO_JOB ? "" : job, part, rest, query, malformed: false };
  } catch {
    return { job: "", part: "", rest: "", query, malformed: true };
  }
}

/** The address of a page, without parameters. `job` is "" for a page that belongs to no job. */
export function address(job, part = "", rest = "") {
  return `#/${[job || (part && NO_JOB), part, rest].filter((one) => one !== "").map(encodeURIComponent).join("/")}`;
}

/** The parameters that a page last had in this browser tab. */
export function lastQuery(job, part, current = route.value) {
  return current.job === job && current.part === part ? current.query : new URLSearchParams(recall(address(job, part)));
}

/** The address of a page with those parameters, after any `changes`. */
export const lastAddress = (job, part = "", changes = {}) => withQuery(address(job, part), lastQuery(job, part), changes);

/** A parameter of the current page, or "". A component that reads one is rendered again when it changes. */
export const parameter = (name) => route.value.query.get(name) ?? "";

/** Changes parameters at once, without a new history entry. "", 0, false and null remove one, and true is "1". */
export function setParameters(changes) {
  const { job, part, rest, query } = route.peek();
  const hash = withQuery(address(job, part, rest), query, changes);
  enter(hash);
  history.replaceState(history.state, "", hash);
}

function withQuery(path, before, changes) {
  const query = new URLSearchParams(before);
  for (const [name, value] of Object.entries(changes)) {
    if (value) query.set(name, value === true ? "1" : value);
    else query.delete(name);
  }
  return String(query) ? `${path}?${query}` : path;
}

function enter(hash) {
  const entered = parse(hash);
  if (!entered.malformed) remember(address(entered.job, entered.part, entered.rest), entered.query);
  route.value = entered;
}

// A browser may deny or limit storage. The current page's parameters are in its address all the same.
function remember(path, query) {
  try {
    sessionStorage.setItem(STORAGE_PREFIX + path, query);
  } catch { /* the link to this page then has no parameters */ }
}

function recall(path) {
  try {
    return sessionStorage.getItem(STORAGE_PREFIX + path) ?? "";
  } catch {
    return "";
  }
}

enter(location.hash);
addEventListener("hashchange", () => enter(location.hash));
