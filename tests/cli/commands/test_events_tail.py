"""`zrun events --tail` shows the end of the whole story, and reads only the end of the file."""

import json
import random

import pytest
from tests.support.costs import count_bytes_read

from zrun.cli.commands.inspecting import events
from zrun.cli.main import main

ORDER = {"decision": "order", "node": "a"}
SAVE = {"decision": "checkpoint", "step": 1, "bytes": 1, "seconds": 1.0}
INCIDENT = {
    "decision": "incident-opened",
    "incident": 1,
    "class": "crash",
    "headline": "rank 0 was killed",
    "suspicion": False,
    "has_paths": False,
}


def state(name, reason=""):
    return {"decision": "state", "state": name, "reason": reason, "reason_code": ""}


def write(folder, records, mode="w"):
    with folder.events.open(mode) as file:
        file.writelines(json.dumps({"ts": f"t{n:06d}", **record}) + "\n" for n, record in enumerate(records))


def show(capsys, *options):
    assert main(["events", *options]) == 0
    return capsys.readouterr().out.splitlines()


@pytest.mark.parametrize("options", [[], ["--all"], ["--json"]])
def test_a_tail_is_the_end_of_the_whole_output(make_run, capsys, options):
    kinds = [ORDER, SAVE, INCIDENT, state("RUNNING"), state("RECOVERING", "rank 0 was killed; restarting")]
    # The states at the end repeat each other, and so have no lines.
    records = random.Random(0).choices(kinds, k=600) + [state("RUNNING")] * 300
    write(make_run("gpt2-0000aa", state="FAILED"), records)
    whole = show(capsys, *options)
    for count in (*range(1, 12), 200, 5000):
        assert show(capsys, *options, "--tail", str(count)) == whole[-count:]


@pytest.mark.parametrize("options", [[], ["--json"], ["--follow"]])
def test_a_tail_reads_as_much_of_a_long_file_as_of_a_short_one(make_run, capsys, options):
    folder = make_run("gpt2-0000aa", state="FAILED")
    show(capsys, *options)  # for the imports
    costs = []
    for saves in (1000, 10_000):
        write(folder, [ORDER, SAVE] * saves)
        costs.append(count_bytes_read(lambda: show(capsys, "--tail", "10", *options)))
    assert costs[1] < costs[0] + 1000


def test_following_goes_on_behind_the_tail(make_run, capsys, monkeypatch):
    folder = make_run("gpt2-0000aa", state="FAILED")
    write(folder, [SAVE, state("RUNNING")])
    later = [[state("RUNNING"), state("FAILED")], []]
    monkeypatch.setattr(events, "is_over", lambda _: write(folder, later.pop(0), "a") or True)
    assert show(capsys, "--tail", "1", "--follow") == ["t000001  RUNNING", "t000001  FAILED"]
