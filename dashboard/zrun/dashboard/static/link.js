// The state of the connection. Each tab judges it by what it has received itself.

import { giveUpWaiting } from "./api.js";
import { batch, signal } from "./html.js";

const SILENT_MS = 10_000; // the server sends a beat every few seconds

/** "connecting", "live" or "lost". */
export const link = signal("connecting");
/** Counts the times that the connection has come back. Events may have been missed before each. */
export const recoveries = signal(0);
/** The time, to the second, for showing ages. */
export const tick = signal(Date.now());

let heardAt = Date.now();

/** Until when the page was up to date. */
export const lastHeard = () => heardAt;

export function noteHeard() {
  checkSilence(); // no timer has run if the computer was asleep
  heardAt = Date.now();
  batch(() => {
    if (link.peek() === "lost") recoveries.value += 1;
    link.value = "live";
  });
}

export function noteLost() {
  link.value = "lost";
}

function checkSilence() {
  if (Date.now() - heardAt >= SILENT_MS) noteLost();
}

setInterval(() => {
  tick.value = Date.now();
  checkSilence();
  if (link.peek() === "lost") giveUpWaiting();
}, 1000);
