"""Has a script raise once after it has saved its weights, under plain torchrun and under zrun.

It continues the table of test_after_fault.py. zrun must either fail as torchrun does, with the same files, or restart
and succeed.
"""

import re
import socket
from dataclasses import dataclass

import pytest

from zrun.restart.script_saves.resumption.machine import WARM_UP_STEPS


@dataclass(frozen=True)
class Case:
    name: str
    command: str
    succeeds: bool = False
    options: str = ""
    """zrun's own."""
    ranks: int = 1


CASES = [
    Case("bug", "late_error.py bug"),
    Case("refused-upload", "late_error.py upload"),
    Case("two-ranks", "late_error.py bug --full", ranks=2),
    Case("removed-by-a-shell", "late_error.py bug --removes"),
    Case("removed-in-the-trial", "late_error.py bug --removes --full"),
    Case("without-loader", "late_error.py bug --no-loader"),
    Case("cleared-folder", "late_error.py bug --clears --full"),
    Case("refused-option", "late_error.py bug --with-option"),
    Case("trainer-without-state", "late_trainer.py", options="--set disable_hooks=state"),
    Case("trainer", "late_trainer.py", succeeds=True),
    Case("asks-for-restarts", "late_error.py bug", succeeds=True, options="--max-restarts 1"),
    Case("loads-its-weights", "late_error.py upload --finds-weights --full", succeeds=True),
    Case("out-of-memory", "late_error.py memory", succeeds=True),
    Case("loader-error", "late_error.py loader", succeeds=True),
    Case("next-batch", "late_error.py next-batch", succeeds=True),
    Case("saved-in-cleanup", "late_error.py between-steps", succeeds=True),
]


def count_updates(side):
    return len((side.root / "updates.log").read_text().splitlines())


def read_results(side):
    """Trainer's record of its arguments names the host and the time."""
    return {name: content for name, content in side.files().items() if not name.endswith("training_args.bin")}


@pytest.mark.long
@pytest.mark.cold
@pytest.mark.extended
@pytest.mark.timeout(900)
@pytest.mark.parametrize("case", CASES, ids=lambda case: case.name)
def test_an_error_after_the_training_does_not_repeat_it(sides, case):
    bare, zrun = sides
    launcher = f"[torchrun|zrun {case.options}] --standalone --local-addr 127.0.0.1 --nproc-per-node {case.ranks}"
    line = f"OMP_NUM_THREADS=1 {launcher} {case.command}"
    assert bare.run(line)[0] == 1

    status, output, errors = zrun.run(line)
    console = (output + errors).decode()
    print(console)
    assert (status == 0) == case.succeeds
    if case.succeeds:
        return

    assert count_updates(zrun) <= count_updates(bare) + WARM_UP_STEPS
    assert read_results(zrun) == read_results(bare)
    (verdict,) = zrun.verdicts()
    assert verdict["incident"] == 1
    has_trial = "--full" in case.command
    assert ("a restart does not load them" if has_trial else "no save has the optimizer's") in verdict["reason"]
    assert has_trial or count_updates(zrun) == count_updates(bare)
    if case.name == "bug":
        assert "KeyError: 'test_error'" in verdict["reason"]
        command = re.search(r"`(zrun --resume=.*?)`", console)[1]
        assert zrun.run(f"OMP_NUM_THREADS=1 {command}")[0] == 0


@pytest.mark.long
@pytest.mark.cold
@pytest.mark.timeout(900)
def test_two_nodes_put_back_the_files_that_both_have_replaced(sides):
    """Two commands in one folder stand for two machines."""
    for side in sides:
        with socket.create_server(("127.0.0.1", 0)) as server:
            nodes = f"--nnodes 2 --node-rank $node --master-addr 127.0.0.1 --master-port {server.getsockname()[1]}"
        command = f"OMP_NUM_THREADS=1 GLOO_SOCKET_IFNAME=lo [torchrun|zrun] {nodes} late_error.py bug --full"
        _, output, errors = side.run(f"for node in 0 1; do {command} & done; wait")
        console = " ".join((output + errors).decode().split())

    bare, zrun = sides
    print(console)
    assert "zrun has put back what the restart had replaced or deleted: epochs-0.csv, epochs-1.csv, status" in console
    assert read_results(zrun) == read_results(bare)
