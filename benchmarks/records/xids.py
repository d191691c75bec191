"""Sends every Xid of NVIDIA's catalogue, and those of a kernel log, through zrun's reader of GPU health.

    python -m benchmarks.records.xids gpud/components/accelerator/nvidia/xid [--log FILE]

That folder of github.com/leptonai/gpud (Apache-2.0) has NVIDIA's catalogue as catalog_generated.go, which is read as
text, and the log of a server whose GPU stopped answering.

zrun gets Xids from NVML and never reads the kernel's log. So each is delivered as an event by the tests' stand-in for
NVML's library, which needs gcc. The real nvidia-ml-py and GpuReader receive it. An Xid counts as hardware if the
verdict on a rank's CUDA error on that node then has this class. The driver asks for no recovery, unless a line says so.
"""

import argparse
import ctypes
import os
import re
import sys
import tempfile
from pathlib import Path

from tests.agent.host.fake_nvml import install_fake_nvml

from zrun.agent.host.gpus import VISIBLE_DEVICES
from zrun.agent.host.nvml_reader import GpuReader
from zrun.core.diagnosis.device_errors import device_error_code
from zrun.core.diagnosis.failure import Failure, FailureKind
from zrun.core.states import FaultClass
from zrun.decisions.root_cause.choice import find_root_cause
from zrun.decisions.root_cause.hardware import attribute_to_hardware
from zrun.wire.report import GpuReading

ENTRY = re.compile(r'\{Code: (\d+),.*ImmediateResolution: "(.*?)", InvestigatoryResolution: "(.*?)"')
NVLINK_RULE = re.compile(r'\{Xid: (\d+),.* Resolution: "(.*?)"')
LOG_LINE = re.compile(r"NVRM: Xid \(.*?\): (\d+),")
RESETS = {"RESET_GPU", "RESTART_BM", "RESTART_VM"}
APPLICATION_CHECKS = {"CHECK_APP/CUDA", "WORKFLOW_XID_13", "WORKFLOW_XID_31"}
AFTER_AN_APPLICATION = {43, 45}
"""A channel's reset after a program's error, and the cleanup after a kill."""


def is_hardware(state: Path, xid: int, *, recovery: bool = False) -> bool:
    """`state` is the folder that controls the stand-in."""
    (state / "xid").write_text(str(xid))
    (state / "recovery").write_text(str(int(recovery)))
    reader = GpuReader()
    reader.poll_events()
    problem = "".join(GpuReading(*fields).problem for fields in reader.read())
    message = "CUDA error: unspecified launch failure"
    code = device_error_code(message)
    failure = Failure(0, "node", FailureKind.RAISED, 0.0, exception="RuntimeError", message=message, code=code)
    verdict = attribute_to_hardware(find_root_cause([failure]), [failure], {"node": problem} if problem else {})
    return verdict.fault is FaultClass.HARDWARE


def compare(state: Path, catalogue: str, log: str) -> bool:
    """Print how many Xids of each kind count as hardware, and return whether all are as they should be."""
    entries = {int(xid): (action, check) for xid, action, check in ENTRY.findall(catalogue)}
    rules = [(int(xid), action in RESETS) for xid, action in NVLINK_RULE.findall(catalogue)]
    fatal = {xid for xid, resets in rules if resets}
    harmless = {xid for xid, resets in rules if not resets}
    resets = {xid for xid, (action, _) in entries.items() if action in RESETS}
    applications = {xid for xid, (_, check) in entries.items() if check in APPLICATION_CHECKS} | AFTER_AN_APPLICATION
    others = entries.keys() - resets - applications - fatal - harmless
    kinds = [
        ("call for a reset or a reboot", resets, False, True),
        ("an application can cause", applications, False, False),
        ("NVLink 5, a reset for every subcode", fatal - harmless, False, True),
        ("NVLink 5, a reset for some subcodes; the driver asks for one", fatal & harmless, True, True),
        ("NVLink 5, with harmless subcodes", harmless, False, False),
        ("all others", others, False, None),
        ("lines of the kernel log", [int(xid) for xid in LOG_LINE.findall(log)], False, True),
    ]
    right = True
    for name, xids, recovery, expected in kinds:
        hardware = [xid for xid in sorted(xids) if is_hardware(state, xid, recovery=recovery)]
        missed = not xids or (expected is not None and len(hardware) != len(xids) * expected)
        print(f"{name}: {len(hardware)} of {len(xids)} are hardware {sorted(set(hardware))}{' MISSED' * missed}")
        right &= not missed
    return right


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folder", type=Path, help="the folder with catalog_generated.go")
    parser.add_argument("--log", type=Path, help="the kernel log of a broken GPU (default: the one in the folder)")
    options = parser.parse_args()
    catalogue = (options.folder / "catalog_generated.go").read_text()
    log = (options.log or options.folder / "testdata" / "dmesg-with-xid-119.log").read_text(errors="replace")
    with tempfile.TemporaryDirectory() as scratch:
        state = Path(scratch)
        os.environ.update(install_fake_nvml(state))
        os.environ.pop(VISIBLE_DEVICES, None)
        ctypes.CDLL(str(state / "libnvidia-ml.so.1"))  # nvidia-ml-py then finds it by its name, and not a real one
        return int(not compare(state, catalogue, log))


if __name__ == "__main__":
    sys.exit(main())
