"""Takes optimizers with their own copies of the weights through a kill, under `torchrun --max-restarts` and behind zrun.

It continues the table of test_after_fault.py. torchao's optimizer needs CUDA, so its jobs run on the null GPU.
"""

import os
import re
from dataclasses import dataclass
from pathlib import Path

import pytest
import torch
from tests.null_gpu import build
from tests.support.build_cache import installed

EVERY = "--set checkpoint.every=20steps --set checkpoint.memory_every=off"
NO_SNAPSHOTS = "--set checkpoint.memory_every=off"
FILLED = "zrun has filled them from the restored weights"


@dataclass(frozen=True)
class Case:
    arguments: str
    """For scripts/own_weights.py."""
    options: str = ""
    """zrun's own."""
    is_exact: bool = True
    """Whether the final weights must be equal. A resume from rounded weights only comes close."""
    warning: str = ""
    risks: tuple = ()
    on_gpu: bool = False

    @property
    def ranks(self):
        return 2 if "--shard" in self.arguments else 1


CASES = {
    "lightning-with-resume-code": Case("lightning Masters --saves --finds-newest", is_exact=False),
    "trainer": Case("trainer Masters"),
    "trainers-checkpoint": Case("trainer Masters --saves", NO_SNAPSHOTS, is_exact=False, warning=FILLED),
    # Accelerate refuses torchao's optimizer for a sharded model.
    "trainer-sharded": Case("trainer Masters --shard", on_gpu=True),
    "session-sharded": Case("session LocalShards --shard"),
    "torchao-lightning": Case("lightning torchao", on_gpu=True),
    "torchao-trainer": Case("trainer torchao", on_gpu=True),
    "torchao-session": Case("session torchao", on_gpu=True),
    "torchao-lightning-sharded": Case("lightning torchao --shard", on_gpu=True),
    "torchao-session-sharded": Case("session torchao --shard", EVERY, on_gpu=True),
    "torchao-lightnings-checkpoint": Case(
        "lightning torchao --saves", NO_SNAPSHOTS, risks=("inexact-resume",), on_gpu=True
    ),
    "torchao-trainers-checkpoint": Case("trainer torchao --saves", NO_SNAPSHOTS, warning=FILLED, on_gpu=True),
    "torchao-old-checkpoint": Case("session torchao --without-copies", EVERY, warning=FILLED, on_gpu=True),
    # The nearest harmless neighbours.
    "adam": Case("lightning adam --saves --finds-newest"),
    "schedule-free": Case("trainer schedule-free"),
    "lookahead": Case("session Slow"),
    "average": Case("session Averaging"),
    # The audit reports any large tensor that is written in place, even if its values return.
    "gradient-buffers": Case("session GradientBuffers --without-copies", risks=("state-not-saved",)),
}


def variables_for(case, side):
    variables = build.computing_variables() if case.on_gpu else {"PYTHONPATH": str(Path(__file__).parents[2])}
    libraries = installed("optimizers", Path(__file__).with_name("optimizers.txt"))
    search_path = f"{variables['PYTHONPATH']}{os.pathsep}{libraries}"
    return variables | {"PYTHONPATH": search_path, "NULL_GPU_DIR": str(side.root), "OMP_NUM_THREADS": "1"}


def train(side, case):
    """Return the final weights, and the console."""
    # After a restart of torchrun's own, several ranks may read the old ones' addresses. So that job is undisturbed.
    fault = "kill" if side.has_zrun or case.ranks == 1 else ""
    restarts = 1 if fault else 0
    launcher = f"torchrun --standalone --local-addr 127.0.0.1 --max-restarts {restarts} --nproc-per-node {case.ranks}"
    arguments = case.arguments if side.has_zrun else case.arguments.removesuffix(" --without-copies")
    side.job.env |= variables_for(case, side)
    status, output, errors = side.run(f"FAULT={fault} [zrun {case.options}] {launcher} own_weights.py {arguments}")
    console = (output + errors).decode()
    assert status == 0, console
    assert (side.root / "fault").exists() == bool(fault)
    return torch.cat([torch.load(side.root / f"final-{rank}.pt") for rank in range(case.ranks)]), console


@pytest.mark.long
@pytest.mark.cold
@pytest.mark.extended
@pytest.mark.timeout(900)
@pytest.mark.parametrize("name", CASES)
def test_the_first_update_after_a_resume_keeps_the_training(sides, name):
    case = CASES[name]
    bare, zrun = sides
    bare_weights, _ = train(bare, case)
    zrun_weights, console = train(zrun, case)
    print(console)

    distance = ((zrun_weights - bare_weights).norm() / bare_weights.norm()).item()
    assert distance <= (0 if case.is_exact else 0.01)
    (verdict,) = zrun.verdicts()
    assert verdict["attempts"][1]["resumed_step"] > 0
    warnings = re.findall(r"zrun: warning: .*", console)
    assert [warning for warning in warnings if not case.warning or case.warning not in warning] == []
    assert bool(warnings) == bool(case.warning)
    assert tuple(risk["code"] for risk in verdict["resume_risks"]) == case.risks
