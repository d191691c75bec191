"""With torch's old NCCL backend, a rank can have its process group before rank 0 has published a folder's name."""

from pathlib import Path

import pytest
import torch
from tests.null_gpu import build
from tests.null_gpu.conftest import incidents
from tests.support.e2e import takeover

pytestmark = [pytest.mark.e2e, pytest.mark.long, pytest.mark.cold, pytest.mark.timeout(600)]
folder = takeover.folder
SCRIPT = Path(__file__).parents[1] / "transparency/scripts/set_up.py"


@pytest.mark.parametrize(
    ("torch_version", "kind", "classes"),
    [
        (build.NEWEST, "folder", ["crash", "refusal"]),
        (build.OLD_BACKEND, "folder", ["crash", "refusal"]),
        (build.OLD_BACKEND, "read-after-group", ["crash", "refusal"]),
        (build.OLD_BACKEND, "after-group", ["crash"]),
    ],
)
def test_only_a_change_before_the_group_of_rank_0_restarts_the_job(folder, null_gpu_env, torch_version, kind, classes):
    folder.write("train.py", SCRIPT.read_text())
    folder.env |= null_gpu_env(compute=True) | {"FAULTS": "kill", "SIDE_ROOT": str(folder.folder)}
    if torch_version == build.OLD_BACKEND:  # the newer one waits for all ranks
        folder.env["LAZY_GROUP"] = "1"
    folder.type("torchrun", "--standalone", "--nproc-per-node", "2", "train.py", kind, "nccl")
    assert folder.finish(400) == 0, folder.output()

    assert [fault["class"] for fault in incidents(folder)] == classes
    (output,) = folder.folder.glob("out*/")
    first, second = (torch.load(output / f"weights-{rank}.pt")["weight"] for rank in (0, 1))
    assert first.equal(second)
