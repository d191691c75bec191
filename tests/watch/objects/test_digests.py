"""A digest reads a tensor subclass as its plain values, and runs none of its code."""

import pytest
import torch

from zrun.watch.objects import digests


class Untouchable(torch.Tensor):
    @classmethod
    def __torch_function__(cls, function, *_, **__):
        raise AssertionError(function)

    def detach(self):
        raise AssertionError


class Packed(torch.nn.Parameter):
    """A quantized weight in its own memory, as bitsandbytes has."""


class Wrapper(torch.Tensor):
    @classmethod
    def __torch_dispatch__(cls, function, *_, **__):
        raise AssertionError(function)


READERS = [
    digests.sampled_digest,
    digests.host_digest,
    digests.checksum,
    digests.version_of,
    digests.is_dense,
    lambda tensor: digests.sample_of(tensor).tolist(),
]


@pytest.mark.parametrize("read", READERS)
@pytest.mark.parametrize("plain", [torch.rand(3), torch.rand(64, 64), torch.rand(64, 64).t()])
def test_a_subclass_has_the_digest_of_its_values(read, plain):
    assert read(plain.as_subclass(Untouchable)) == read(plain)


def test_a_change_of_a_packed_weight_is_seen():
    weight = Packed(torch.zeros(8192, dtype=torch.uint8), requires_grad=False)
    before = digests.sampled_digest(weight), digests.version_of(weight)
    weight += 1
    assert digests.sampled_digest(weight) != before[0]
    assert digests.version_of(weight) == before[1] + 1


def test_a_subclass_without_memory_of_its_own_is_not_read():
    for tensor in (torch.Tensor._make_wrapper_subclass(Wrapper, (4,)), torch.nn.UninitializedParameter()):
        assert not digests.is_dense(tensor)
        assert digests.host_digest(tensor) is None


def test_a_parameter_whose_storage_is_freed_can_still_be_asked():
    weight = Packed(torch.zeros(8))
    weight.untyped_storage().resize_(0)  # as FSDP1 does
    assert digests.is_dense(weight)
