"""The commands give every JSON key and exit code that an earlier release gave, and show all of a job that it stored."""

from pathlib import Path

import pytest
from tests.golden import answers
from tests.support.golden.releases import version_of, without_new_fields

RELEASES = sorted(path.parent for path in Path(__file__).parent.glob(f"*/{answers.FILE}"))
REMOVED_KEYS = {"describe": ["[].not_in_force"]}
"""The upgrade notes of 0.12.0 name these."""


@pytest.mark.extended
@pytest.mark.parametrize("release", RELEASES, ids=lambda path: path.name)
def test_each_command_answers_as_the_release_did(release):
    today = answers.collect(release)
    removed = REMOVED_KEYS if version_of(release) < (0, 12) else {}
    for command, then in answers.read(release).items():
        now = today[command]
        assert now["status"] == then["status"], command
        assert sorted(set(then["keys"]) - set(now["keys"])) == removed.get(command, []), command
        if "values" in then:
            assert without_new_fields(now["values"], then["values"]) == then["values"], command
