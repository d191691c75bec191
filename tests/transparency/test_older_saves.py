"""Takes a job that was once resumed by hand through a kill, under `torchrun --max-restarts` and with zrun in front.

It continues the table of test_after_fault.py.
"""

import hashlib
from dataclasses import dataclass

import pytest
import torch

LAUNCHER = "torchrun --standalone --local-addr 127.0.0.1 --max-restarts 1"


@dataclass(frozen=True)
class Case:
    arguments: str
    """For scripts/fixed_path.py."""
    last_start: int
    """The step from which zrun's job must train after the kill."""
    options: str = ""
    """zrun's own."""


CASES = {
    "fixed-path": Case("", 60),
    "fixed-path-as-advised": Case("", 90, "--restart-args='{checkpoint}'"),
    "finds-newest": Case("newest", 90),
}


def train(side, case):
    """Return what the job has printed since its preemption."""
    line = "echo $$ > ../launcher; OMP_NUM_THREADS=1 LOAD={} exec [zrun {}] {} fixed_path.py {}"
    side.run(line.format("", case.options, LAUNCHER, case.arguments))
    assert not (side.root / "final.pt").exists()
    status, output, errors = side.run(
        line.format("out/step-0060.pt", f"--resume {case.options}", LAUNCHER, case.arguments)
    )
    console = " ".join((output + errors).decode().split())
    assert status == 0, console
    return console


@pytest.mark.long
@pytest.mark.cold
@pytest.mark.timeout(900)
@pytest.mark.parametrize("name", CASES)
def test_a_job_that_goes_back_behind_its_newest_save_is_told_and_keeps_that_save(sides, name):
    case = CASES[name]
    bare, zrun = sides
    train(bare, case)
    console = train(zrun, case)
    print(console)

    weights = [torch.load(side.root / "final.pt")["weight"].tolist() for side in sides]
    assert weights[0] == weights[1]
    assert (zrun.root / "starts").read_text().split() == ["0", "60", str(case.last_start)]
    digests = [hashlib.sha256(path.read_bytes()).hexdigest() for path in zrun.folder.rglob("step-0090.pt")]
    assert digests.count((zrun.root / "fault").read_text()) == 1

    goes_back = case.last_start < 90
    (verdict,) = zrun.verdicts()
    assert [risk["code"] for risk in verdict["resume_risks"]] == ["checkpoint-not-newest"] * goes_back
    assert verdict["script_checkpoint"].get("use") == ("older" if goes_back else None)
    for words in ("not from its newest save", "preserved as"):
        assert (words in console) == goes_back, console
    assert (f"attempt 3 resumed at step {case.last_start}, verified" in console) != goes_back
