"""A stored job may name any hook that a release has accepted. Names are only ever added to released_names.txt."""

import json
from pathlib import Path

from zrun.core.hooks import table
from zrun.migrations.spec import RETIRED_HOOKS, upgrade_spec
from zrun.spec.load import load_job

RELEASED = Path(__file__).with_name("released_names.txt").read_text().split()


def accepted(tmp_path, names):
    (tmp_path / "train.py").touch()
    (tmp_path / "job.yaml").write_text(json.dumps({"name": "job", "run": "train.py", "disable_hooks": names}))
    return load_job(tmp_path / "job.yaml").disable_hooks


def test_a_name_that_leaves_the_table_must_be_retired(tmp_path):
    assert sorted(set(RELEASED) - set(table.names())) == sorted(RETIRED_HOOKS)
    current = upgrade_spec({"disable_hooks": RELEASED})["disable_hooks"]
    assert accepted(tmp_path, current) == [name for name in RELEASED if name not in RETIRED_HOOKS]
