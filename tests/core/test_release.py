import json
import tomllib
from pathlib import Path

from tests.support.stamps import find_unstamped

from zrun.core.release import RELEASE, stamp


def test_release_is_the_version_of_the_package():
    project = tomllib.loads((Path(__file__).parents[2] / "pyproject.toml").read_text())["project"]
    assert project["version"] == RELEASE


def test_the_check_of_a_run_directory_finds_each_record_without_a_stamp(tmp_path):
    new = json.dumps(stamp({"step": 1}))
    files = {"new.json": new, "new.jsonl": f"{new}\n{new}", "format.json": '{"format": 1}', "token": "12"}
    files |= {"old.json": '{\n"step": 1}', "old-lines": f'\n{new}\n{{"step": 1}}', "old-list": '[{"step": 1}]'}
    for name, text in files.items():
        (tmp_path / name).write_text(text)
    assert find_unstamped(tmp_path) == ["old-lines", "old-list", "old.json"]
