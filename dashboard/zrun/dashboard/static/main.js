// The application shell: breadcrumb, connection state and the current route's page.

import { lastAddress } from "./address.js";
import { ClusterNodes } from "./cluster.js";
import { keepEvidence } from "./evidence.js";
import { ConnectionBanner, LinkState } from "./freshness.js";
import { html, render, useEffect } from "./html.js";
import { JobPage } from "./job.js";
import { JobList } from "./jobs.js";
import { keepScrollPosition } from "./scroll.js";
import { LogOut } from "./session.js";
import { address, jobs, listIsPolled, route, start, jobHistory } from "./store.js";

const PAGES = new Map([["", JobList], ["nodes", ClusterNodes]]); // those that belong to no job, by the part of their address

/** The link between the list of jobs and the page of nodes. A dashboard of stored runs has no nodes. */
function OtherPage() {
  if (route.value.part === "nodes") return html`<a class="sibling" href=${lastAddress("")}>Jobs</a>`;
  return jobs.value && !listIsPolled.value ? html`<a class="sibling" href=${address("", "nodes")}>Nodes</a>` : null;
}

function Top() {
  const { job } = route.value;
  const skip = (event) => {
    event.preventDefault();
    document.getElementById("main").focus();
  };
  return html`<a class="skip" href="#main" onClick=${skip}>Skip to content</a><header class="top">
    <a class="brand" href=${lastAddress("")} aria-label="zrun, all jobs"><svg viewBox="0 0 20 20" aria-hidden="true"><path d="M4 5h12L4 15h12" /></svg>zrun</a>
    ${job && html`<nav aria-label="Breadcrumb"><a href=${lastAddress("")}>Jobs</a><span aria-hidden="true">/</span><a href=${address(job)} aria-current="page">${jobHistory.value?.name || job}</a></nav>`}
    ${!job && html`<${OtherPage} />`}
    <${LinkState} />
    <${LogOut} />
  </header>`;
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
keepEvidence();
keepScrollPosition();
render(html`<${App} />`, document.getElementById("page"));
