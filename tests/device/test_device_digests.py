"""A snapshot identifies a device's large tensors by checksums that the device can verify."""

import json

import pytest
from tests.device.conftest import SCRIPTS

pytestmark = pytest.mark.system("g++")


@pytest.fixture(scope="module")
def results(run_on_device):
    return json.loads(run_on_device(SCRIPTS / "device_digests.py"))


def test_blocking_and_overlapped_snapshots_have_the_same_digests(results):
    blocking, overlapped = results["digests"]
    assert blocking == overlapped
    assert [digest.partition(":")[0] for digest in blocking] == ["sums", "sums", "sums", "sha256"]


def test_a_checkpoint_borrows_no_device_digest(results):
    assert results["lent"] == [digests[-1:] for digests in results["digests"]]


def test_the_device_the_host_and_a_checkpoint_get_the_exact_content(results):
    assert set(results["intact"]) == {"exact"}


def test_each_of_them_finds_a_flipped_bit(results):
    assert set(results["damaged"]) == {"damaged"}
