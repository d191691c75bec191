"""The text of every view of a job."""

import io
import json

from rich.console import Console

from zrun.cli.commands.inspecting.incidents import summary
from zrun.cli.commands.inspecting.status import describe_status
from zrun.cli.launcher.follow import Viewer
from zrun.cli.output.story import Story
from zrun.cli.output.top import render_screen
from zrun.cli.output.verdict import format_verdict
from zrun.client.lookup import Target
from zrun.coordinator.api.responses import DashboardState
from zrun.coordinator.jobs.run_files import decision_line, event_line
from zrun.coordinator.journal.log import Entry
from zrun.core.ipc.rows import pack_rows
from zrun.decisions.job.machine import JobMachine
from zrun.decisions.views.dashboard import LiveReports, history_view, live_view
from zrun.decisions.views.decoding import decode, decode_status
from zrun.decisions.views.nodes import LiveNode
from zrun.decisions.views.notifications import list_notifications
from zrun.decisions.views.ranks import NodeRows
from zrun.decisions.views.status import job_view, verdict_view


def as_json(view):
    return json.loads(json.dumps(view))


def render(play, capsys, rows=(), standings=None):
    """Return the text of each view. The console has polled after every event."""
    job, now = play.job, play.now
    machine, viewer, story, events = JobMachine(job.job), Viewer(Target(job.job, "", None), owns_job=True), Story(), []
    for number, at, event, actions in play.journal:
        machine.handle(event, number, at)
        viewer._show(decode_status(as_json(job_view(machine.job, at, {}))), at)
        entry = Entry(n=number, job=job.job, at=at, wall_timestamp="", event=event)
        events += map(
            story.format_record, as_json([event_line(entry), *(decision_line(entry, one) for one in actions)])
        )
    status = as_json(
        job_view(job, now, {"a": LiveNode(rows=rows, total_steps=400, collective_positions=standings or {})})
    )
    viewer._show(decode_status(status), now)
    reports = LiveReports(
        [NodeRows("a", pack_rows(list(rows)))], 400, collective_positions_of=lambda _: standings or {}
    )
    page = as_json({"story": history_view(job), "now": {**live_view(job, now, reports), "stragglers": []}})
    screen = Console(file=io.StringIO(), width=250)
    screen.print(render_screen(decode(DashboardState, page), 250, 40))
    return {
        "console": capsys.readouterr().err,
        "status": "\n".join(describe_status(decode_status(status))),
        "incidents": "\n".join(map(summary, status["incidents"])),
        "top": screen.file.getvalue(),
        "dashboard": json.dumps(page),
        "webhook": "\n".join(f"{one.text} {one.facts}" for one in list_notifications(job, now)),
        "events": "\n".join(filter(None, events)),
        "verdict": "\n".join(format_verdict(decode_status(as_json(verdict_view(job))), "/runs/a")),
    }
