// Brings back the scroll position after Back, Forward and a reload. The browser would do so before the content has come.

import { route } from "./address.js";

const STORAGE_PREFIX = "zrun-scroll ";
const root = document.documentElement;

let entry = ""; // names the current entry of the history
let wanted = null; // the position to hold while the page fills, until the user acts
let heightAtRestore = 0;

function restore() {
  if (wanted === null) return;
  heightAtRestore = root.scrollHeight;
  scrollTo(0, wanted);
}

function hold(position) {
  wanted = position;
  root.style.overflowAnchor = position === null ? "" : "none";
  restore();
}

function save() {
  try {
    sessionStorage.setItem(STORAGE_PREFIX + entry, wanted ?? scrollY);
  } catch { /* a browser may deny or limit storage */ }
}

function recall() {
  try {
    return Number(sessionStorage.getItem(STORAGE_PREFIX + entry));
  } catch {
    return 0;
  }
}

function enter() {
  const known = history.state?.entry;
  entry = known ?? `${Date.now()} ${Math.random()}`;
  if (!known) history.replaceState({ entry }, "");
  hold(known ? recall() : null);
}

function noteScroll() {
  if (wanted === null || root.scrollHeight !== heightAtRestore) return; // a change of height scrolls too
  if (Math.abs(scrollY - Math.min(wanted, root.scrollHeight - root.clientHeight)) > 1) hold(null);
}

export function keepScrollPosition() {
  history.scrollRestoration = "manual";
  enter();
  addEventListener("pagehide", save);
  addEventListener("popstate", () => { // also after a link, and before the page that is left goes
    save();
    enter();
  });
  addEventListener("scroll", noteScroll);
  for (const action of ["pointerdown", "keydown", "wheel"]) addEventListener(action, () => hold(null), { passive: true });
  new ResizeObserver(restore).observe(document.body);
  let shownJob = route.peek().job;
  route.subscribe(({ job }) => {
    if (job !== shownJob && wanted === null) scrollTo(0, 0);
    shownJob = job;
  });
}
