"""A rank on a node without the checkpoint directory has rank 0 write its file."""

import pytest
from tests.state.threads import Wires

from zrun.core.errors import CheckpointError
from zrun.core.storage import factory
from zrun.state import first_node


def test_a_small_file_reaches_the_first_nodes_disk_once(tmp_path, monkeypatch):
    here, there = tmp_path / "first", tmp_path / "second"  # threads share the mounts, so each rank has its own path
    here.mkdir()
    monkeypatch.setitem(factory.mounts, there, first_node.FirstNodeDisk(there, limit=3))
    with factory.get_storage(there).new_file(there / "rank-1.safetensors", 3) as file:
        file.write(memoryview(b"\xff\x00\n"))
        file.finish()
    for _ in range(2):  # a second delivery would raise FileExistsError
        write, _ = Wires().run(2, lambda back: first_node.collect(back, there if back.rank else here))
        write()
    assert (here / "rank-1.safetensors").read_bytes() == b"\xff\x00\n"
    assert not there.exists()


def test_a_large_file_fails_the_save_and_names_the_setting(tmp_path):
    with pytest.raises(CheckpointError) as caught, first_node.FirstNodeDisk(tmp_path, 3).new_file(tmp_path / "f", 4):
        pass
    assert "checkpoint.dir" in caught.value.hint
