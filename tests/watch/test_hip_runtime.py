"""On ROCm, zrun's threads call the runtime that torch is linked with, whatever its file is called."""

import ctypes
import subprocess
from unittest.mock import Mock

import pytest
import torch

from zrun.watch.objects.devices import bind_thread

RUNTIME = 'extern "C" { int mode; int hipThreadExchangeStreamCaptureMode(int* wanted) { mode = *wanted; return 0; } }'


@pytest.mark.system("g++")
def test_a_runtime_with_only_a_versioned_name_is_found(tmp_path, monkeypatch):
    def build(name, source, *libraries):
        command = ["g++", "-shared", "-fPIC", "-o", tmp_path / name, "-xc++", "-", "-xnone", "-Wl,--no-as-needed"]
        subprocess.run([*command, *libraries], input=source, text=True, check=True)
        return tmp_path / name

    runtime = build("libamdhip64.so.7", RUNTIME)
    extension = build("_C.so", "", build("libtorch_hip.so", "", runtime))
    monkeypatch.setattr(torch._C, "__file__", str(extension))
    monkeypatch.setattr(torch.version, "hip", "7.14")
    monkeypatch.setattr(torch, "get_device_module", Mock())
    bind_thread(torch.device("cuda", 0))
    assert ctypes.c_int.in_dll(ctypes.CDLL(str(runtime)), "mode").value == 2
