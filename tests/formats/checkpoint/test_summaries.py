"""A listing holds no training's values, and parses no manifest twice."""

import shutil

from tests.core import written

from zrun.formats.checkpoint.directory import scan
from zrun.formats.checkpoint.manifest import Manifest


def test_only_new_manifests_are_parsed_and_their_values_are_dropped(tmp_path, monkeypatch):
    for step in (10, 20):
        written.write(tmp_path, step)
    scan(tmp_path, tensors=False)
    shutil.rmtree(tmp_path / "step-000020")
    written.write(tmp_path, 20, attempt=2)
    parsed = []
    parse = Manifest.from_json
    monkeypatch.setattr(Manifest, "from_json", lambda text, **options: parsed.append(text) or parse(text, **options))
    listed = [(found.manifest.attempt, found.manifest.values) for found in scan(tmp_path, tensors=False)]
    assert (listed, len(parsed)) == ([(2, {}), (1, {})], 1)


def test_the_checkpoints_that_count_are_checked_again_and_so_are_all_files(tmp_path):
    for step in (10, 20, 30, 40, 50):
        written.write(tmp_path, step)
    scan(tmp_path, tensors=False)
    for step in (20, 40, 50):
        written.flip(tmp_path, step, "manifest.json", at=10)
    (tmp_path / "step-000010/rank-0.safetensors").unlink()

    def complete(**options):
        return [found.step for found in scan(tmp_path, tensors=False, **options) if found.state == "complete"]

    assert complete(reread=1) == [30, 20]
    assert complete() == [30]
