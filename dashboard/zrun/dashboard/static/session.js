// What the browser's login permits.

import { get } from "./api.js";
import { signal } from "./html.js";

const RETRY_MS = 2000;

/** Whether this login may change anything. It is false for a viewer, and until the server has answered. */
export const mayControl = signal(false);

async function loadSession() {
  const { value } = await get("/api/session");
  if (value) mayControl.value = value.scope === "admin";
  else setTimeout(loadSession, RETRY_MS);
}

loadSession();
