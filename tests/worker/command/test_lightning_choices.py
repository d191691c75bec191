"""What decides whether a Lightning script keeps its first process: its imports, and its earlier runs."""

import json
import os

import pytest

from zrun.core.ipc.command_folder import CommandContext
from zrun.core.run_dir import RunFolder
from zrun.worker.command.earlier_launches import may_resume_launch
from zrun.worker.startup.script_imports import imports_package


def test_only_a_tools_own_package_is_searched_among_the_installed_ones(tmp_path):
    packages = tmp_path / "site-packages"
    files = {
        "site-packages/kit/__init__.py": "def main():\n    from . import fit\n    import tracker",
        "site-packages/kit/fit.py": "import lightning.pytorch as pl",
        "site-packages/other/__init__.py": "import tracker",
        "site-packages/tracker/__init__.py": "import lightning",
        "bin/kit": "import sys\nfrom kit import main",
        "bin/other": "import sys\nfrom other import main",
        "script.py": "import tracker",
    }
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    found = [
        name
        for name in ("bin/kit", "bin/other", "script.py")
        if imports_package([str(tmp_path / name)], [str(packages)], ["lightning"], follows_tools=True)
    ]
    assert found == ["bin/kit"]


def add_run(runs, number, verdict, **spec):
    folder = RunFolder(runs / f"train-{number}")
    folder.root.mkdir()
    (folder.root / "launch-first.json").touch()
    folder.spec_json.write_text(json.dumps({"run": ["train.py", "--lr", "3"], "once_per_node": False} | spec))
    os.utime(folder.spec_json, (number, number))
    if verdict:
        folder.verdict_file.write_text(json.dumps(verdict))


@pytest.mark.parametrize(
    ("verdict", "spec", "options", "expected"),
    [
        ({"state": "PREEMPTED"}, {}, {}, True),
        (None, {}, {}, True),
        ({"state": "STOPPED", "timed_out": True}, {}, {}, True),
        ({"state": "FAILED"}, {}, {"resume": ""}, True),
        ({"state": "FAILED"}, {}, {}, False),
        ({"state": "PREEMPTED"}, {}, {"fresh": "1"}, False),
        ({"state": "PREEMPTED"}, {"run": ["other.py"]}, {}, False),
        ({"state": "PREEMPTED"}, {"once_per_node": True}, {}, False),
    ],
)
def test_an_unfinished_launch_keeps_its_form_until_it_has_succeeded(tmp_path, verdict, spec, options, expected):
    context = CommandContext([], "train", "", str(tmp_path), "python", options=options)
    add_run(tmp_path, 1, verdict, **spec)
    assert may_resume_launch(context, ["train.py"]) is expected
    add_run(tmp_path, 2, {"state": "SUCCEEDED"})
    assert not may_resume_launch(context, ["train.py"])
