"""The registry's line for a deleted run, spelled out."""

import json

from zrun.client import registry
from zrun.core.release import RELEASE


def test_a_removal_withdraws_the_earlier_lines_of_its_run(tmp_path):
    def register():
        registry.register("toy-0000aa", "toy", tmp_path / "gone", coordinator="http://127.0.0.1:7777")

    register()
    registry.unregister("toy-0000aa")
    line = registry.registry_path().read_text().splitlines()[-1]
    assert json.loads(line) == {"job": "toy-0000aa", "removed": True, "release": RELEASE}
    assert registry.list_runs() == []
    register()
    assert [entry.job for entry in registry.list_runs()] == ["toy-0000aa"]
