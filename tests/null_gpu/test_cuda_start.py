"""The doctor's probe starts CUDA, and leaves the GPUs to the jobs that may be running."""

import sys

from zrun.agent.launch import probe


def probe_torch(monkeypatch, folder, variables):
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    return probe._torch(sys.executable, str(folder))


def test_cuda_is_started_without_a_context(null_gpu_env, monkeypatch, tmp_path):
    log = tmp_path / "calls"
    facts = probe_torch(monkeypatch, tmp_path, null_gpu_env() | {"NULL_GPU_LOG": str(log)})
    assert (facts["gpus_seen"], facts.get("cuda_error")) == (2, None)
    assert "driver initialized" in log.read_text()
    assert "context" not in log.read_text()


def test_the_error_of_cuda_is_kept(null_gpu_env, monkeypatch, tmp_path):
    facts = probe_torch(monkeypatch, tmp_path, null_gpu_env() | {"NULL_GPU_COUNT": "0"})
    assert "No CUDA GPUs" in facts["cuda_error"]
