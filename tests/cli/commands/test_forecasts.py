"""`zrun stop` and `zrun restart` say what will happen, in the words that the dashboard shows too."""

import pytest

from zrun.cli.main import main

JOB = "gpt2-0000aa"
STARTS_OVER = {"source": "start", "obstacle": "no-checkpoint", "text": "start over from step 1"}
SNAPSHOT = {
    "source": "zrun",
    "tier": "memory",
    "text": "resume from zrun's snapshot of step 4",
    "after_allocation_loss": {"text": "resume from zrun's checkpoint of step 2"},
}
HANG = {"incident": 1, "restart_skips_save": True}


def ranks(*abilities):
    return [{"node": "a", "ranks": [{"rank": rank, "can_save": able} for rank, able in enumerate(abilities)]}]


@pytest.mark.parametrize(
    ("status", "options", "message"),
    [
        ({"state": "PENDING", "attempt": 0}, [], ""),
        ({"state": "RECOVERING", "attempts": [{"outcome": "fault"}], "nodes": ranks(True)}, [], ""),
        ({"nodes": ranks(True), "resume_point": SNAPSHOT}, [], " after a save"),
        ({"nodes": ranks(True, False)}, [], ", without a save by zrun"),
        ({"nodes": ranks(True), "incidents": [{"attempt": 1, "open": True}]}, [], ", without a save by zrun"),
        ({"nodes": ranks(True), "incidents": [{"attempt": 1, "open": True, "suspicion": True}]}, [], " after a save"),
        ({"nodes": ranks(True), "stall": HANG}, [], ", with a save only if its ranks go on"),
        ({"nodes": ranks(True), "state": "SUSPENDED"}, [], ", with a save only if its ranks go on"),
        (
            {"nodes": ranks(False), "resume_point": STARTS_OVER},
            [],
            ", without a save by zrun\n  Without a new save, a later launch would start over from step 1.",
        ),
        (
            {"nodes": ranks(True), "resume_point": SNAPSHOT},
            ["--now"],
            " immediately\n  If launched again, the job would resume from zrun's checkpoint of step 2.",
        ),
    ],
)
def test_stop(make_run, coordinator, capsys, status, options, message):
    coordinator(make_run(JOB), **status)
    assert main(["stop", *options]) == 0
    assert capsys.readouterr().err == f"zrun: stopping {JOB}{message}\n"


@pytest.mark.parametrize(
    ("status", "message"),
    [
        ({"nodes": ranks(True), "resume_point": {**STARTS_OVER, "obstacle": "not-saved-yet"}}, "continues from there"),
        ({"nodes": ranks(True), "resume_point": {**STARTS_OVER, "obstacle": "ignored"}}, "The job will start over"),
        ({"nodes": ranks(False), "resume_point": STARTS_OVER}, "the job will start over from step 1"),
        ({"nodes": ranks(True), "stall": HANG, "resume_point": SNAPSHOT}, "the job will resume from zrun's snapshot"),
        ({"state": "RECOVERING"}, "already recovering"),
    ],
)
def test_restart(make_run, coordinator, capsys, status, message):
    fake = coordinator(make_run(JOB), **status)
    assert main(["restart"]) == 0
    assert message in capsys.readouterr().err
    assert fake.told == [("restart", {})]


def test_a_requested_restart_is_not_said_to_stop_where_an_automatic_one_would(make_run, coordinator, capsys):
    text = f"stop, because it would lose an average. `zrun resume {JOB}` would {SNAPSHOT['text']}"
    point = {**SNAPSHOT, "stop_reason": "it would lose an average", "text": text}
    coordinator(make_run(JOB), nodes=ranks(True), stall=HANG, resume_point=point)
    assert main(["restart"]) == 0
    assert f"the job will {SNAPSHOT['text']}." in capsys.readouterr().err


@pytest.mark.parametrize("state", ["PENDING", "STOPPING"])
def test_a_restart_that_the_coordinator_would_ignore_is_refused(make_run, coordinator, capsys, state):
    fake = coordinator(make_run(JOB), state=state)
    assert main(["restart"]) == 2
    assert f"no ranks to restart while it is {state}" in capsys.readouterr().err
    assert fake.told == []
