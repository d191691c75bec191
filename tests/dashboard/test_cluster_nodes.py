"""The page of the cluster's nodes, and a job's own nodes, with a job on two of them."""

import re
import signal

import pytest
from msgspec import structs
from playwright.sync_api import expect
from tests.coordinator.conftest import SHORT_LEASE, eventually
from tests.dashboard.stage import ActedNode, Show, spec_of, submit

from zrun.core.auth.tokens import Grant, Scope, derive_scoped_token
from zrun.wire.report import GpuReading

NODES = "#/-/nodes"
expect.set_options(timeout=60_000)


@pytest.fixture
def own_show(tmp_path):
    """For a test that changes the cluster for good."""
    show = Show(tmp_path)
    try:
        yield show.begin()
    finally:
        show.close()


def row(page, node):
    return page.locator("tbody tr").filter(has=page.get_by_role("rowheader", name=re.compile(f"^{node}")))


def state(page, node):
    return row(page, node).locator(".state")


def test_each_node_has_its_state_job_gpus_and_last_contact(show, open_page):
    show.nodes[0].gpus = tuple(GpuReading(index, 0.5, 1 << 30, 4 << 30) for index in range(4))
    page = open_page(show, "#/")
    page.get_by_role("link", name="Nodes").click()
    for node in ("n0", "n1"):
        expect(state(page, node)).to_have_text("ok")
        expect(row(page, node)).to_contain_text(re.compile("just now|ago"))
    expect(row(page, "n0")).to_contain_text("4, 50 % busy")

    page.set_viewport_size({"width": 390, "height": 800})
    assert page.evaluate("document.documentElement.scrollWidth") <= 390
    row(page, "n1").get_by_role("link", name=show.job).click()
    expect(page.get_by_role("heading", name="gpt2")).to_be_visible()


def test_a_drained_node_keeps_its_job_and_a_queued_job_names_it(own_show, open_page):
    show = own_show
    show.nodes.append(ActedNode(show.served, "n2", 0, 4).start())
    page = open_page(show, NODES)
    for node, word in (("n1", "draining"), ("n2", "drained")):
        page.get_by_role("button", name=f"Drain {node}", exact=True).click()
        expect(state(page, node)).to_have_text(word)
    expect(row(page, "n1")).to_contain_text(show.job)

    queued = submit(show.served, spec_of("bert", ranks=4), show.runs / "bert-0001")
    tab = open_page(show, f"#/{queued}/nodes", beside=page)
    expect(tab.locator(".reason")).to_have_text(
        f"waiting for a node: n0 is in use by {show.job}; each of n1, n2 is drained"
    )
    expect(tab.locator(".nodes")).to_contain_text("The job has no node yet")
    tab.get_by_role("link", name="The whole cluster").click()
    tab.get_by_role("button", name="Undo drain n2").click()
    expect(row(tab, "n2")).to_contain_text(queued)
    expect(state(tab, "n2")).to_have_text("ok")


def test_a_lost_node_has_the_same_word_on_both_pages(own_show, open_page):
    show = own_show
    page = open_page(show, f"#/{show.job}/nodes")
    expect(state(page, "n1")).to_have_text("ok")
    show.nodes[1].stop()
    expect(state(page, "n1")).to_have_text("unreachable")
    page.get_by_role("link", name="The whole cluster").click()
    expect(row(page, "n1")).to_contain_text("its connection ended")
    expect(state(page, "n1")).to_have_text("unreachable")
    expect(state(page, "n0")).to_have_text("ok")


def test_a_dead_node_outlasts_the_coordinators_restart_and_can_be_drained(own_show, open_page):
    show = own_show
    page = open_page(show, NODES)
    expect(state(page, "n1")).to_have_text("ok")
    port = show.served.port
    show.served.kill()
    show.nodes[1].stop()
    page.get_by_role("button", name="Drain n0", exact=True).click()
    expect(page.get_by_role("alert")).to_contain_text("n0: The coordinator is not responding.")

    show.served.start(port)
    expect(row(page, "n1")).to_contain_text("no report since the coordinator started")
    expect(page.get_by_role("alert")).to_have_count(0)
    page.get_by_role("button", name="Drain n1", exact=True).click()
    expect(row(page, "n1")).to_contain_text("it is also drained")


def test_a_double_click_drains_once_and_the_keyboard_keeps_its_focus(own_show, open_page):
    page = open_page(own_show, NODES)
    posts = []
    page.on("request", lambda request: posts.append(request.post_data_json) if request.method == "POST" else None)
    page.get_by_role("button", name="Drain n1", exact=True).click()
    undo = page.get_by_role("button", name="Undo drain n1")
    expect(undo).to_have_text("Undo drain")
    undo.dispatch_event("click", {"detail": 2})  # the second click, after the first has had its answer
    page.get_by_role("button", name="Drain n0", exact=True).press("Enter")
    expect(state(page, "n0")).to_have_text("draining")
    expect(page.get_by_role("button", name="Undo drain n0")).to_be_focused()
    assert posts == [{"undo": False}] * 2


def test_a_node_whose_agent_has_left_after_the_job_is_not_called_unreachable(own_show, open_page):
    show = own_show
    page = open_page(show, f"#/{show.job}/nodes")
    show.served.post(f"/api/jobs/{show.job}/stop", {"now": True})
    eventually(lambda: show.now()["state"] == "STOPPED")
    expect(state(page, "n1")).to_have_text("ok")
    show.nodes[1].stop()
    expect(state(page, "n1")).to_have_count(0)
    expect(row(page, "n1")).to_be_visible()


def test_without_nodes_the_command_names_this_coordinator(show, open_page):
    page = open_page(show, "#/")
    page.route("**/api/nodes", lambda route: route.fulfill(json={"nodes": [], "may_drain": True}))
    page.get_by_role("link", name="Nodes").click()
    expect(page.locator("main pre")).to_have_text(f"zrun token --join --coordinator {show.served.address}")


def test_the_page_gives_its_age_while_the_coordinator_is_frozen(own_show, open_page):
    page = open_page(own_show, NODES)
    expect(state(page, "n0")).to_be_visible()
    note = page.get_by_text("This is how the nodes were")
    own_show.served.process.send_signal(signal.SIGSTOP)
    expect(note).to_be_visible()
    expect(row(page, "n0")).not_to_contain_text("just now")
    own_show.served.process.send_signal(signal.SIGCONT)
    expect(note).to_be_hidden()


def test_a_viewer_gets_no_buttons(show, open_page):
    page = open_page(show)
    viewer = page.context.new_page()
    page.close()  # first, because without its cookie it would navigate to the login while it is being closed
    viewer.context.clear_cookies()
    viewer.goto(f"{show.served.address}/login#token={derive_scoped_token(show.served.token, Grant(Scope.VIEWER))}")
    viewer.wait_for_url(lambda url: "/login" not in url)
    viewer.goto(f"{show.served.address}/{NODES}")
    expect(viewer.locator(".cluster tbody tr")).to_have_count(2)
    expect(viewer.locator(".cluster button")).to_have_count(0)


def test_a_job_counts_a_dead_node_after_the_coordinators_restart(open_page, monkeypatch, request):
    spec = structs.replace(spec_of(nodes=2, ranks=4), restart=SHORT_LEASE)
    monkeypatch.setattr("tests.dashboard.stage.spec_of", lambda **_: spec)
    show = request.getfixturevalue("own_show")
    show.nodes[1].stop()
    page = open_page(show, NODES)
    expect(row(page, "n1")).to_contain_text("its connection ended")
    eventually(lambda: "no contact with n1" in show.now()["reason"], "the end of n1's lease")
    port = show.served.port
    show.served.kill()
    show.served.start(port)
    expect(row(page, "n1")).to_contain_text("no report since the coordinator started")
    later = submit(show.served, spec_of("t5", nodes=2, ranks=4), show.runs / "t5-0001")
    page.goto(f"{show.served.address}/#/{later}")
    expect(page.locator(".reason")).to_contain_text("n1 is unreachable")
    expect(page.locator(".reason")).not_to_contain_text("has only")
