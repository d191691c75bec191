"""The simulated device that test scripts train on, and its faults."""

import torch
import torch.distributed as dist
from tests.device.simulator import native

DEVICE, BACKEND = torch.device("sim", 0), "simccl"


def busy(seconds):
    """Enqueue a kernel that runs for about this long."""
    native.busy(seconds)


def device_assert():
    """Enqueue a kernel that fails with a sticky device-side assert."""
    native.fail("CUDA error: device-side assert triggered")


def mismatch():
    """Enqueue a collective that no other rank calls."""
    native.cut_link()  # gloo would detect the mismatch, whereas NCCL hangs
    dist.broadcast(torch.ones(1, device=DEVICE), 0)


def ecc_error():
    """Enqueue a sticky hardware error."""
    native.fail("CUDA error: uncorrectable ECC error encountered")


def cut_link():
    """This rank's later collectives start but never finish."""
    native.cut_link()
