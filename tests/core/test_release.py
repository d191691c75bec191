import tomllib
from pathlib import Path

from zrun.core.release import RELEASE


def test_release_is_the_version_of_the_package():
    project = tomllib.loads((Path(__file__).parents[2] / "pyproject.toml").read_text())["project"]
    assert project["version"] == RELEASE
