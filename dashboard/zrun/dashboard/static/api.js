// HTTP client. GET responses are cached, so that the dashboard keeps working after the coordinator exits.

const cache = new Map();
const MAX_CACHED = 60;

/** GET. Returns { value } or { error, hint }. `old` marks a cached value, `away` an unreachable coordinator. */
export async function get(path, { signal } = {}) {
  let response;
  try {
    response = await fetch(path, { headers: { accept: "application/json" }, signal });
  } catch {
    if (cache.has(path)) return { value: cache.get(path), old: true };
    return { away: true, error: "The coordinator is not responding.", hint: "Run `zrun status` to read the last known state." };
  }
  if (response.status === 401) location.replace(`/login${location.hash}`);
  const value = await response.json().catch(() => null);
  if (!response.ok) return { error: value?.error ?? `The coordinator answered ${response.status}.`, hint: value?.hint ?? "" };
  cache.delete(path);
  cache.set(path, value);
  if (cache.size > MAX_CACHED) cache.delete(cache.keys().next().value);
  return { value };
}

/** POST a command. Resolves to { value } or { error, hint } once it is journaled. */
export async function post(path, body = {}) {
  try {
    const response = await fetch(path, { method: "POST", headers: { "content-type": "application/json" }, body: JSON.stringify(body) });
    if (response.status === 401) location.replace(`/login${location.hash}`);
    const value = await response.json().catch(() => null);
    return response.ok ? { value } : { error: value?.error ?? `The coordinator answered ${response.status}.`, hint: value?.hint ?? "" };
  } catch {
    return { error: "The coordinator is not responding.", hint: "Training does not depend on it; it restarts automatically." };
  }
}

export const jobPath = (job, rest = "") => `/api/jobs/${encodeURIComponent(job)}${rest}`;
