"""Takes loops with resume code of their own through a fault, under `torchrun --max-restarts` and with zrun in front.

It continues the table of test_after_fault.py. Where zrun advises something, the test follows that advice.
"""

import re
from dataclasses import dataclass

import pytest
import torch

LAUNCHER = "torchrun --standalone --local-addr 127.0.0.1 --max-restarts 1"


@dataclass(frozen=True)
class Case:
    name: str
    arguments: str
    """For scripts/own_resume.py."""
    starts: tuple
    """The steps from which zrun's attempts must train."""
    fault: str = "kill"
    said: tuple = ()
    unsaid: tuple = ("zrun: warning",)
    options: str = ""
    """zrun's own."""
    follow: str = ""
    """If the job must fail first, what then continues it: the verdict's `command`, or that without the last option."""


BLAME = ("checkpoint-not-resumed", "--restart-args", "preserved as")
# fmt: off
CASES = [
    Case("unknown-parser", "by-hand", (0, 0), said=("its setting `resume`",), unsaid=("--restart-args=",)),
    Case("unknown-parser-told", "by-hand", (0, 40), options="--restart-args=--resume"),
    Case("fine-tuning", "plain -t base.pt", (0, 40)),
    Case("fine-tuning-refuses-resume", "exclusive -t base.pt", (0, 40), follow="command"),
    Case("fine-tuning-with-a-path", "exclusive --weights base.pt", (0, 40), said=("leave it out",), follow="without"),
    Case("numpy-rates", "numpy", (0, 40), said=("allowed argparse.Namespace, numpy",)),
    Case("killed-in-safe-save", "plain", (0, 40), "save", unsaid=("in place", "destroyed")),
    Case("killed-in-overwrite", "plain --save in-place", (0, 0), "save", ("in place", "destroyed that file"), BLAME),
]
# fmt: on


def follow_advice(case, console):
    if case.follow == "command":
        return re.search(r"`(zrun --resume=.*?)`", console)[1]
    option = re.search(r"add (--resume=\S+) after `zrun`", console)[1]
    return f"zrun {option} {LAUNCHER} own_resume.py {case.arguments.rsplit(maxsplit=2)[0]}"


@pytest.mark.long
@pytest.mark.cold
@pytest.mark.timeout(900)
@pytest.mark.parametrize("case", CASES, ids=lambda case: case.name)
def test_a_loop_ends_with_the_weights_that_it_has_under_torchrun(sides, case):
    """torchrun's job starts over, and the script is deterministic."""
    bare, zrun = sides
    line = f"OMP_NUM_THREADS=1 FAULT={case.fault} [zrun {case.options}] {LAUNCHER} own_resume.py {case.arguments}"
    status, _, errors = bare.run(line)
    assert status == 0, errors.decode()

    status, output, errors = zrun.run(line)
    console = " ".join((output + errors).decode().split())
    assert (status != 0) == bool(case.follow), console
    assert [words for words in case.said if words not in console] == [], console
    assert [words for words in case.unsaid if words in console] == [], console
    if case.follow:
        status, _, errors = zrun.run(f"OMP_NUM_THREADS=1 {follow_advice(case, console)}")
        assert status == 0, errors.decode()

    assert tuple(map(int, (zrun.root / "starts").read_text().split())) == case.starts
    weights = [torch.load(side.root / "final.pt")["weight"].tolist() for side in sides]
    assert weights[0] == weights[1]
