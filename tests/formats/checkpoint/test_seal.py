"""Checksum files for checkpoints that a framework wrote."""

import hashlib
import json
from dataclasses import replace
from pathlib import Path

import pytest

from zrun.core.errors import CheckpointError
from zrun.formats.checkpoint import seal


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    made = tmp_path / "checkpoint-5"
    (made / "inner").mkdir(parents=True)
    (made / "model.bin").write_bytes(b"weights" * 1000)
    (made / "inner" / "state.json").write_text("{}")
    return made


def close(place: Path) -> seal.Seal:
    return seal.seal_checkpoint(place, job="toy-1", attempt=2, step=5, world_size=2, facts={"seed": 7})


def held(place: Path) -> seal.Seal:
    found = seal.read(place)
    assert found is not None
    return found


def test_a_sealed_folder_verifies_and_returns_its_metadata(folder: Path) -> None:
    assert seal.read(folder) is None
    assert close(folder) == held(folder)
    found = held(folder)
    assert (found.job, found.attempt, found.step, found.world_size, found.facts) == ("toy-1", 2, 5, 2, {"seed": 7})
    assert {file.path for file in found.files} == {"model.bin", "inner/state.json"}
    assert found.bytes == 7002
    assert seal.find_mismatch(folder, found, deep=True) is None


def test_a_flipped_bit_is_found_by_reading_a_missing_or_shorter_file_at_once(folder: Path) -> None:
    close(folder)
    content = bytearray((folder / "model.bin").read_bytes())
    content[100] ^= 1
    (folder / "model.bin").write_bytes(content)
    assert seal.find_mismatch(folder, held(folder), deep=False) is None
    assert "model.bin: digest mismatch" in (seal.find_mismatch(folder, held(folder), deep=True) or "")
    (folder / "model.bin").write_bytes(content[:50])
    assert seal.find_mismatch(folder, held(folder), deep=False) == "model.bin has 50 bytes, not 7000"
    (folder / "inner" / "state.json").unlink()
    assert seal.find_mismatch(folder, held(folder), deep=False) == "inner/state.json is missing"


def test_a_seal_with_older_digests_still_verifies_and_detects_damage(folder: Path) -> None:
    """Large files were sealed by SHA-256 alone: such a checkpoint must not be taken for a damaged one."""
    content = bytearray(b"weights" * 20_000)
    (folder / "model.bin").write_bytes(content)
    found = close(folder)
    earlier = f"sha256:{hashlib.sha256(content).hexdigest()}"
    files = [replace(one, digest=earlier) if one.path == "model.bin" else one for one in found.files]
    assert files != found.files
    assert seal.find_mismatch(folder, replace(found, files=files), deep=True) is None
    content[70_000] ^= 1
    (folder / "model.bin").write_bytes(content)
    assert "digest mismatch" in str(seal.find_mismatch(folder, replace(found, files=files), deep=True))
    unknown = [replace(one, digest="fancy:00") for one in found.files]
    assert "cannot be verified" in str(seal.find_mismatch(folder, replace(found, files=unknown), deep=True))


@pytest.mark.parametrize("text", ["", "[]", '{"seal": {}, "digest": "x"}', "{", '"text"'])
def test_an_invalid_seal_is_reported(folder: Path, text: str) -> None:
    seal.seal_path(folder).write_text(text)
    with pytest.raises(CheckpointError, match="checksum file"):
        seal.read(folder)


def test_an_altered_fact_breaks_the_seal(folder: Path) -> None:
    close(folder)
    value = json.loads(seal.seal_path(folder).read_text())
    value["seal"]["step"] = 6
    seal.seal_path(folder).write_text(json.dumps(value))
    with pytest.raises(CheckpointError, match="checksum file was modified"):
        seal.read(folder)


def test_a_single_files_seal_is_a_hidden_sibling_and_is_removed_with_it(tmp_path: Path) -> None:
    file, other = tmp_path / "step=5.ckpt", tmp_path / "step=10.ckpt"
    for place in (file, other):
        place.write_bytes(b"state")
        close(place)
    assert seal.seal_path(file).name.startswith(".")
    assert seal.find_mismatch(file, held(file), deep=True) is None
    file.unlink()
    seal.remove_orphans(tmp_path)
    assert not seal.seal_path(file).exists()
    assert seal.seal_path(other).exists()
