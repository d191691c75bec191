"""The advice for a full GPU follows from the figures of torch's own allocator."""

import pytest
from tests.null_gpu.conftest import SCRIPTS, incidents

from zrun.core.diagnosis.gpu_memory import parse_figures

pytestmark = pytest.mark.timeout(900)
ADVICE = {
    "growth": "tensors kept from every step",
    "batch": "look for an unusually large batch",
    "fragmentation": "set PYTORCH_CUDA_ALLOC_CONF=expandable_segments:True",
    "other": "another process seems to hold",
    "evaluation": "make the evaluation need less",
}


@pytest.mark.parametrize("kind", ADVICE)
def test_the_advice_tells_what_has_filled_the_gpu(null_gpu_job, kind):
    env = {"NULL_GPU_MEMORY_MB": str(16 << 10), "NULL_GPU_OTHERS_MB": str(13 << 10 if kind == "other" else 0)}
    job = null_gpu_job(f"{SCRIPTS / 'out_of_memory.py'} {kind}", nproc=1, env=env)
    assert job.run("--set", "restart.max_restarts=0") == 100, job.story()
    (incident,) = incidents(job)
    assert (incident["class"], parse_figures(incident["message"]).total) == ("oom", 16 << 30)
    assert incident["description"].startswith("rank 0 ran out of GPU memory")
    assert [name for name, text in ADVICE.items() if text in job.verdict["hint"]] == [kind], job.story()
