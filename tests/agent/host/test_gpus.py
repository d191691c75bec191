"""The agent counts GPUs as torch does."""

import sys

import pytest
import torch

from zrun.agent.host import gpus, vitals
from zrun.agent.launch import torchrun
from zrun.core.errors import LaunchError
from zrun.spec.job import JobSpec

UUIDS = [f"GPU-a{n}ff" for n in range(8)]
LISTING = [f"GPU {n}: NVIDIA H100 (UUID: {uuid})" for n, uuid in enumerate(UUIDS)]


@pytest.mark.parametrize("value", [None, "", "-1", "2,3", "2, 3,", "0,9,1", "1,1", "none", "GPU-a1,GPU-a2ff", "GPU-a"])
def test_the_count_matches_torch(value, monkeypatch):
    monkeypatch.delenv(gpus.VISIBLE_DEVICES, raising=False)
    if value is not None:
        monkeypatch.setenv(gpus.VISIBLE_DEVICES, value)
    monkeypatch.setattr(gpus, "installed", lambda: LISTING)
    monkeypatch.setattr(torch.cuda, "_raw_device_count_nvml", lambda: 8)
    monkeypatch.setattr(torch.cuda, "_raw_device_uuid_nvml", lambda: UUIDS)
    assert vitals.gpu_count() == torch.cuda._device_count_nvml()


def test_a_share_is_taken_from_the_visible_devices_only():
    assert torchrun.visible_devices_env([1], "2,3") == {gpus.VISIBLE_DEVICES: "3"}
    with pytest.raises(LaunchError):
        torchrun.visible_devices_env([0, 1, 2, 3], "2,3")


def test_the_job_selects_devices_before_the_node_and_the_node_before_the_submitter(monkeypatch):
    name = gpus.VISIBLE_DEVICES
    monkeypatch.delenv(name, raising=False)
    assert torchrun.device_selection(JobSpec("a", ["t.py"]), {name: "0"}) == "0"
    monkeypatch.setenv(name, "1")
    assert torchrun.device_selection(JobSpec("a", ["t.py"]), {name: "0"}) == "1"
    assert torchrun.device_selection(JobSpec("a", ["t.py"], env={name: ""}), {name: "0"}) == ""


@pytest.mark.parametrize(
    ("name", "found"),
    [("kfd", True), ("dri/renderD128", True), ("nvidia0", True), ("null", False), ("dri/card0", False)],
)
def test_only_an_accelerators_device_file_is_a_reason_to_ask_torch(name, found, tmp_path, monkeypatch):
    (tmp_path / name).parent.mkdir(exist_ok=True)
    (tmp_path / name).touch()
    monkeypatch.setattr(gpus, "DEV", tmp_path)
    assert gpus.has_device_files() == found


def count_with(source, tmp_path, *, any_kind):
    """The working directory has a torch.py too, which must not be the one that answers."""
    (tmp_path / "site").mkdir(exist_ok=True)
    (tmp_path / "site/torch.py").write_text(source)
    (tmp_path / "torch.py").write_text("raise SystemExit('shadowed')")
    environment = {"PYTHONPATH": str(tmp_path / "site")}
    return gpus.count_with_torch(sys.executable, environment, str(tmp_path), any_kind=any_kind)


def test_gpu_counts_only_what_torch_calls_cuda_and_auto_any_accelerator(tmp_path):
    source = """
from types import SimpleNamespace
print("a driver's banner", end="")
cuda = SimpleNamespace(is_available=lambda: False, device_count=lambda: 1)
accelerator = SimpleNamespace(is_available=lambda: True, device_count=lambda: 4)
"""
    assert count_with(source, tmp_path, any_kind=False) == 0
    assert count_with(source, tmp_path, any_kind=True) == 4


def test_a_torch_that_fails_is_no_count_of_zero(tmp_path):
    with pytest.raises(gpus.CountError, match=r"^ImportError: no libamdhip64$"):
        count_with("raise ImportError('no libamdhip64')", tmp_path, any_kind=True)
