"""Kills a rank of a script that connects its own ranks, bare and with zrun in front of each machine's command.

It continues the table of test_after_fault.py. Two commands in one folder stand for two machines. Whatever zrun does,
the ranks must never train different steps together.
"""

import socket
from dataclasses import dataclass

import pytest
import torch

RESUMED = [*range(41, 61)]
STARTED_OVER = [*range(1, 61)]
NODES = "--nnodes 2 --node-rank $machine --master-addr 127.0.0.1 --master-port {port} --nproc-per-node 1"


@dataclass(frozen=True)
class Case:
    name: str
    command: str
    """Each machine's."""
    later_steps: list
    """Those that zrun's ranks must train after the kill."""
    machines: str = "0 1"
    is_one_job: bool = False


OWN_GROUP = "python machines.py --machine $machine --port {port}"
CASES = [
    Case("spawned-on-two-machines", f"[zrun] {OWN_GROUP} --workers 1", []),
    Case("script-on-two-machines", f"[zrun] {OWN_GROUP}", []),
    Case("restart-args", f"[zrun --restart-args=--resume] {OWN_GROUP} --workers 1", []),
    Case("asks-for-restarts", f"[zrun --max-restarts 1] {OWN_GROUP} --workers 1", STARTED_OVER),
    Case("asks-with-restart-args", f"[zrun --max-restarts 1 --restart-args=--resume] {OWN_GROUP}", STARTED_OVER),
    Case("spawned-on-one-machine", f"[zrun] {OWN_GROUP} --workers 2", RESUMED, "0", is_one_job=True),
    Case("one-job-as-advised", f"[torchrun|zrun] {NODES} machines.py", RESUMED, is_one_job=True),
]


def run_on_machines(side, command, machines):
    """Return the commands' statuses, and what they have printed."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        line = command.format(port=server.getsockname()[1])
    variables = "export OMP_NUM_THREADS=1 GLOO_SOCKET_IFNAME=lo"
    _, output, errors = side.run(
        f"{variables}; for machine in {machines}; do {{ {line}; echo $? > ../status-$machine; }} & done; wait"
    )
    statuses = [int((side.root / f"status-{machine}").read_text()) for machine in machines.split()]
    return statuses, " ".join((output + errors).decode().split())


def read_steps(side):
    pairs = [tuple(map(int, line.split())) for line in (side.root / "steps.log").read_text().splitlines()]
    assert [pair for pair in pairs if pair[0] != pair[1]] == []
    return [step for step, _ in pairs]


@pytest.mark.long
@pytest.mark.cold
@pytest.mark.timeout(900)
@pytest.mark.parametrize("case", CASES, ids=lambda case: case.name)
def test_no_part_of_a_training_restarts_alone(sides, case):
    bare, zrun = sides
    statuses, console = run_on_machines(bare, case.command, case.machines)
    assert all(statuses), console
    assert read_steps(bare) == [*range(1, 51)]

    statuses, console = run_on_machines(zrun, case.command, case.machines)
    print(console)
    assert read_steps(zrun) == read_steps(bare) + case.later_steps
    assert {status == 0 for status in statuses} == {bool(case.later_steps)}
    assert ("outside-ranks" in console) != case.is_one_job
    assert "no process group" not in console
    if case.later_steps:
        return

    assert [len(verdict["attempts"]) for verdict in zrun.verdicts()] == [1, 1]
    assert all("on every machine, with its own option to resume" in verdict["hint"] for verdict in zrun.verdicts())
    weights = [torch.load(side.folder / "last.pt")["model"]["weight"].tolist() for side in sides]
    assert weights[0] == weights[1]
    statuses, console = run_on_machines(zrun, f"{case.command} --resume", case.machines)
    assert statuses == [0, 0], console
    assert read_steps(zrun) == read_steps(bare) + RESUMED
