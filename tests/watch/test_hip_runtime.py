"""On ROCm, zrun's threads call the runtime that torch is linked with, whatever its file is called."""

import ctypes
import subprocess
from unittest.mock import Mock

import pytest
import torch

from zrun.watch.objects import devices

pytestmark = pytest.mark.system("g++")

RUNTIME = """extern "C" {
int mode, device, last_error;
int hipSetDevice(int index) { device = index; return 0; }
int hipThreadExchangeStreamCaptureMode(int* wanted) { mode = *wanted; return 0; }
int hipEventQuery(long event) { return event == 1L << 40 ? 0 : last_error = 600; }
int hipGetLastError() { return last_error = 0; }
}"""


@pytest.fixture
def read_variable(tmp_path, monkeypatch):
    """Makes torch look like a ROCm build. `read_variable(name)` gives a variable of its runtime."""

    def build(name, source, *libraries):
        command = ["g++", "-shared", "-fPIC", "-o", tmp_path / name, "-xc++", "-", "-xnone", "-Wl,--no-as-needed"]
        subprocess.run([*command, *libraries], input=source, text=True, check=True)
        return tmp_path / name

    runtime = build("libamdhip64.so.7", RUNTIME)
    extension = build("_C.so", "", build("libtorch_hip.so", "", runtime))
    monkeypatch.setattr(torch._C, "__file__", str(extension))
    monkeypatch.setattr(torch.version, "hip", "7.14")
    monkeypatch.setattr(devices, "_driver_function", devices._driver_function.__wrapped__)
    return lambda name: ctypes.c_int.in_dll(ctypes.CDLL(str(runtime)), name).value


def test_a_runtime_with_only_a_versioned_name_is_found(read_variable):
    devices.bind_thread(torch.device("cuda", 3))
    assert (read_variable("mode"), read_variable("device")) == (2, 3)


def test_a_pending_event_leaves_no_error_for_the_next_launch(read_variable):
    assert devices.is_event_done(Mock(["cuda_event"], cuda_event=1 << 40))
    assert not devices.is_event_done(Mock(["cuda_event"], cuda_event=2 << 40))
    assert read_variable("last_error") == 0
