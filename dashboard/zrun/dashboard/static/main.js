// The application shell: breadcrumb, connection state and the current route's page.

import { lastAddress } from "./address.js";
import { html, render, useEffect } from "./html.js";
import { JobPage } from "./job.js";
import { JobList } from "./jobs.js";
import { address, link, lostAt, now, over, route, start, jobHistory } from "./store.js";
import { LogOut } from "./session.js";
import { clock } from "./format.js";

const LINKS = { connecting: "connecting", live: "live", lost: "not connected" };
const PAGES = new Map([["", JobList]]); // those that belong to no job, by the part of their address

function Top() {
  const { job } = route.value;
  const ended = link.value === "lost" && over.value;
  const readOnly = link.value === "live" && now.value?.read_only;
  const skip = (event) => {
    event.preventDefault();
    document.getElementById("main").focus();
  };
  return html`<a class="skip" href="#main" onClick=${skip}>Skip to content</a><header class="top">
    <a class="brand" href="#/" aria-label="zrun, all jobs"><svg viewBox="0 0 20 20" aria-hidden="true"><path d="M4 5h12L4 15h12" /></svg>zrun</a>
    ${job && html`<nav aria-label="Breadcrumb"><a href=${lastAddress("")}>Jobs</a><span aria-hidden="true">/</span><a href=${address(job)} aria-current="page">${jobHistory.value?.name || job}</a></nav>`}
    <span class=${`link ${ended ? "ended" : link.value}`} role="status">${ended ? "ended" : readOnly ? "read-only" : LINKS[link.value]}</span>
    <${LogOut} />
  </header>`;
}

/** The connection banner. It appears after a delay, so that a quick coordinator restart goes unnoticed. */
function ConnectionBanner() {
  if (link.value !== "lost") return null;
  if (now.value?.read_only) return html`<p class="band warn">No updates. Check that <code>zrun dashboard</code> is still running.</p>`;
  return over.value
    ? html`<p class="band calm">The coordinator ended with its job. This is the final state; <code>zrun dashboard ${route.value.job}</code> opens it again.</p>`
    : html`<p class="band warn">No updates since ${clock(new Date(lostAt.value ?? Date.now()))}. Training does not depend on the coordinator; the dashboard reconnects automatically.</p>`;
}

function NoSuchPage() {
  return html`<section class="card nothing"><h1>There is no page at this address.</h1>
    <p>The link may have been cut short or mistyped.</p><p><a href="#/">All jobs</a></p></section>`;
}

function App() {
  const { job, part, malformed } = route.value;
  useEffect(() => {
    if (!job) document.title = "zrun"; // a job's page sets its own
  }, [job]);
  const Page = job ? JobPage : (!malformed && PAGES.get(part)) || NoSuchPage;
  return html`<${Top} /><${ConnectionBanner} /><main id="main" tabindex="-1"><${Page} key=${job} /></main>`;
}

start();
render(html`<${App} />`, document.getElementById("page"));
