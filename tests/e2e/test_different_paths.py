"""The common ways in which ranks take different paths all get the same verdict, with each rank's place."""

import pytest
from tests.e2e.conftest import SCRIPTS
from tests.null_gpu.conftest import incidents, null_gpu_env, null_gpu_job, torch_version  # noqa: F401 - fixtures
from tests.support.e2e.script_lines import line_of

pytestmark = pytest.mark.long

SCRIPT = "different_paths.py"
MANY_RESTARTS = "policy: on-failure, max_restarts: 20, budgets: {crash: 20, hang: 20}"
"""By default, a job that cannot resume ends at its first proved disagreement."""
EXITED = None
GATHER = "all_gather_into_tensor"

# The line's marker, the collective and the module: of rank 0, and of the other ranks.
ON_CPU = {
    "ddp:save": [("SAVED", "barrier", None), EXITED],
    "ddp:uneven": [("BACKWARD", "all_reduce", None), EXITED],
    "ddp:skip": [("BACKWARD", "all_reduce", None), ("FORWARD", None, None)],
    "ddp:generate": [("COLLECT", "all_gather", None), ("COLLECT", "all_gather", None)],
    "fsdp2:save": [("GATHER", "allgather_coalesced", None), EXITED],
    "fsdp2:uneven": [("FORWARD", GATHER, "(root)"), EXITED],
    "fsdp2:skip": [("VISION", GATHER, "vision"), ("TEXT", GATHER, "text")],
    "fsdp2:generate": [("VISION", GATHER, "vision"), ("GENERATED", "barrier", None)],
}
# If only the sizes differ, Gloo may let rank 0 through to its next collective. The verdict must then say "at or before".
NEXT_COLLECTIVE = {"ddp:generate": "GENERATED", "fsdp2:skip": "TEXT"}
# The null GPU completes collectives that do not match, so only the rank with more of them is left waiting.
ON_GPU = {
    "fsdp1:save": [("GATHER", GATHER, "(root)"), EXITED],
    "fsdp1:skip": [("READ", "reduce_scatter_tensor", "text"), EXITED],
    "ddp:skip": [("READ", "all_reduce", None), ("FORWARD", None, None)],
}


def check(job, ways):
    assert job.run(timeout=300) == 0, job.story()
    for incident, (way, places) in zip(incidents(job), ways.items(), strict=True):
        assert incident["description"] == "the ranks took different paths", way
        assert [path["ranks"] for path in incident["paths"]] == [[0], [1]], way
        for place in incident["headline"].removeprefix(f"{incident['description']}: ").split("; "):
            assert place in job.output(), way
        for path, place in zip(incident["paths"], places, strict=True):
            assert path["exited"] == (place is EXITED), way
            if place is not EXITED:
                marker, collective, module = place
                lines = [line_of(SCRIPT, marker)]
                if way in NEXT_COLLECTIVE and path["ran_ahead"]:
                    lines.append(line_of(SCRIPT, NEXT_COLLECTIVE[way]))
                assert path["where"].endswith(tuple(lines)), way
                assert (path["collective"], path["module"]) == (collective, module), way
    own_lines = [line for line in job.output().splitlines() if not line.startswith("[rank ")]  # gloo speaks of a crash
    assert "crash" not in "".join(own_lines)


def test_on_cpus(make_job):
    check(make_job(f"{SCRIPTS / SCRIPT} {' '.join(ON_CPU)}", restart=MANY_RESTARTS), ON_CPU)


def test_on_gpus(null_gpu_job):  # noqa: F811
    job = null_gpu_job(f"{SCRIPTS / SCRIPT} {' '.join(ON_GPU)}", restart=MANY_RESTARTS)
    check(job, ON_GPU)
    assert all(incident["paths"][0]["ran_ahead"] for incident in incidents(job))


GETS_THROUGH = """
import torch, torch.distributed as dist

dist.init_process_group("gloo")
is_sender = dist.get_rank() == 0
dist.barrier()
dist.broadcast(torch.zeros(16 if is_sender else 8), src=0)
dist.all_reduce(torch.zeros(1))
"""


def test_a_rank_that_gets_through_the_collective_that_aborts_its_peer(make_job, tmp_path):
    script = tmp_path / "gets_through.py"
    script.write_text(GETS_THROUGH)
    job = make_job(str(script), restart="policy: never")
    assert job.run() != 0
    (incident,) = incidents(job)
    groups = [(path["ranks"], path["collective"], path["bytes"]) for path in incident["paths"]]
    assert groups == [([0], "broadcast", 64), ([1], "broadcast", 32)], job.story()
