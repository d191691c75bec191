"""Edits a script while it trains, and then has it meet a fault, under torchrun and under zrun.

It continues the table of test_after_fault.py. After an edit for the next experiment, zrun must leave the files that
plain torchrun leaves. After a harmless edit, it must finish as `torchrun --max-restarts` does.
"""

import re
import subprocess
from dataclasses import dataclass

import pytest
import torch

COMMENT = ("# each start writes it again", "# every start writes it again")
REPAIR = ('["eror"]', '["error"]')
TARGET = ("SLOPE = 1.0", "SLOPE = -3.0")
RATE = ("RATE = 0.05", "RATE = 0.01")
FOLDER = ('OUT = "out-a"', 'OUT = "out-b"')
EDITED = "edited.py was edited while the job ran"
FROM_DISK = "--set checkpoint.memory_every=off --set checkpoint.every=10steps"


@dataclass(frozen=True)
class Case:
    name: str
    arguments: str
    """For scripts/edited.py."""
    edits: tuple
    evidence: str = ""
    """Why zrun must end the job. Without it, the job must succeed."""
    options: str = ""
    """zrun's own."""
    runs_next: bool = False
    """The edited script is run to its end before the fault."""
    faults: tuple = (15,)
    """Their steps. The edits come before the last."""


# fmt: off
CASES = [
    Case("target", "plain", (TARGET,), EDITED),
    Case("target-augmented", "plain --augment", (TARGET,), EDITED),
    Case("target-accelerate", "accelerate", (TARGET,), EDITED),
    Case("target-session", "session", (TARGET,), EDITED, FROM_DISK),
    Case("rate-trainer", "trainer", (RATE,), EDITED, "--max-restarts 3"),
    Case("folder-trainer", "trainer", (FOLDER,), EDITED),
    Case("rate-lightning", "lightning", (RATE,), EDITED),
    Case("folder-lightning", "lightning", (FOLDER,), EDITED),
    Case("next-model", "plain --augment", (FOLDER, TARGET), EDITED, runs_next=True),
    Case("next-model-session", "session", (FOLDER,), EDITED, runs_next=True),
    Case("comment", "plain", (COMMENT,)),
    Case("comment-augmented", "plain --augment", (COMMENT,)),
    Case("comment-own-generator", "plain --noise", (COMMENT,)),
    Case("comment-inexact-resume", "plain --carry", (COMMENT,), options="--max-restarts 1"),
    Case("comment-after-inexact-resume", "plain --carry", (COMMENT,), faults=(15, 25)),
    Case("comment-session", "session", (COMMENT,), options=FROM_DISK),
    Case("comment-dated-trainer", "trainer --dated", (COMMENT,)),
    Case("comment-random-folder-trainer", "trainer --random-folder", (COMMENT,), options="--max-restarts 1"),
    Case("comment-lightning", "lightning", (COMMENT,)),
    Case("repair", "plain --broken-evaluation", (REPAIR,), options="--allow-changed code"),
    Case("repair-augmented", "plain --augment --broken-evaluation", (REPAIR,), options="--allow-changed code"),
]
# fmt: on


def edit(side, edits):
    script = side.folder / "edited.py"
    for old, new in edits:
        assert old in script.read_text()
        script.write_text(script.read_text().replace(old, new))


def read_folder(side, name):
    return {path: content for path, content in side.files().items() if path.startswith(f"{name}/")}


def train(side, case):
    """Return the status, and the output of both experiments at the time of the last fault."""
    restarts = 0 if case.evidence else len(case.faults)
    launcher = f"zrun {case.options}" if side.has_zrun else f"torchrun --max-restarts {restarts}"
    variables = f"OMP_NUM_THREADS=1 FAULT_STEPS='{' '.join(map(str, case.faults))}'"
    side.start(f"{variables} {launcher} --standalone --local-addr 127.0.0.1 edited.py {case.arguments}")
    for number in range(len(case.faults) - 1):
        (side.root / f"go-{number}").touch()
    last = len(case.faults) - 1
    side.wait_for(f"../waiting-{last}")
    edit(side, case.edits)
    if case.runs_next:
        command = f"NO_FAULT=1 OMP_NUM_THREADS=1 python edited.py {case.arguments}"
        subprocess.run(["bash", "-c", command], cwd=side.folder, env=side.job.env, check=True)
    files = read_folder(side, "out-a") | read_folder(side, "out-b")
    (side.root / f"go-{last}").touch()
    return side.finish(), files


@pytest.mark.long
@pytest.mark.cold
@pytest.mark.extended
@pytest.mark.timeout(900)
@pytest.mark.parametrize("case", CASES, ids=lambda case: case.name)
def test_a_restart_does_not_take_the_next_experiment(sides, case):
    for side in sides:
        status, earlier_files = train(side, case)
        console = side.stream("stderr").decode()
        assert (status != 0) == bool(case.evidence), console
        if case.evidence:
            assert earlier_files.items() <= side.files().items(), console
        assert (side.folder / "out-a/model.pt").exists() != bool(case.evidence), console

    print(console)
    _, zrun = sides
    (verdict,) = zrun.verdicts()
    assert len(verdict["attempts"]) == len(case.faults) + 1
    assert case.evidence in verdict["reason"]
    assert "code-changed" not in console
    if not case.evidence:
        assert "resumed at step" in console
    elif case.name in ("target", "next-model", "rate-trainer"):
        edit(zrun, [(new, old) for old, new in case.edits])
        command = re.search(r"`(zrun --resume=.*?)`", console)[1]
        status, _, errors = zrun.run(f"OMP_NUM_THREADS=1 {command}")
        assert status == 0, errors.decode()
        assert re.search(r"resumed at step 1\d", errors.decode()), errors.decode()
        assert torch.load(zrun.folder / "out-a/model.pt")["weight"] > 0
