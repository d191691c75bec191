"""NCCL's failure to allocate on the GPU is a lack of GPU memory."""

import pytest

from zrun.core.diagnosis.device_errors import device_error_code
from zrun.core.diagnosis.error_codes import ErrorCode


@pytest.mark.parametrize(
    ("call", "is_oom"), [("calloc", True), ("calloc async", True), ("malloc", True), ("host alloc", False)]
)
def test_only_an_allocation_on_the_device_counts(call, is_oom):
    message = f"NCCL error in: NCCLUtils.cpp:77, unhandled cuda error\nLast error:\nFailed to CUDA {call} 2097152 bytes"
    assert (device_error_code(message) is ErrorCode.DEVICE_OOM) is is_oom
