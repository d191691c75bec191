// The browser's login: what it permits, and its end.

import { get } from "./api.js";
import { html, signal, useState } from "./html.js";

const RETRY_MS = 2000;
const LOGOUT_TIMEOUT_MS = 10_000;

/** Whether this login may change anything. It is false for a viewer, and until the server has answered. */
export const mayControl = signal(false);

async function loadSession() {
  const { value } = await get("/api/session");
  if (value) mayControl.value = value.scope === "admin";
  else setTimeout(loadSession, RETRY_MS);
}

loadSession();

export function LogOut() {
  const [failed, setFailed] = useState(false);
  const logOut = async () => {
    const response = await fetch("/logout", { method: "POST", signal: AbortSignal.timeout(LOGOUT_TIMEOUT_MS) }).catch(() => null);
    if (response?.ok || response?.status === 401) location.replace("/login");
    else setFailed(true); // no login page could be loaded either
  };
  return html`<button type="button" class="quiet" onClick=${logOut}>Log out</button>
    ${failed && html`<dialog ref=${(box) => box && !box.open && box.showModal()} onClose=${() => setFailed(false)} aria-labelledby="not-out"><form method="dialog">
      <h2 id="not-out">Not logged out</h2>
      <p>The server is not responding, so it cannot end your login. That expires within 12 hours. To remove it from this browser now, delete this site's cookies.</p>
      <footer><button type="submit">Close</button></footer></form></dialog>`}`;
}
