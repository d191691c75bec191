"""The hook table in `zrun doctor`, in the job file and in the manual."""

import json
from pathlib import Path

import pytest

from zrun.cli.main import main
from zrun.core.errors import Exit
from zrun.core.hooks.layers import Layer
from zrun.core.hooks.table import FEATURES, names
from zrun.doctor import hooks
from zrun.spec.load import load_job


@pytest.fixture
def job(tmp_path):
    def write(value):
        (tmp_path / "train.py").touch()
        (tmp_path / "job.yaml").write_text(f"name: toy\nrun: train.py\ndisable_hooks: {value}\n")
        return tmp_path / "job.yaml"

    return write


def test_the_reference_page_is_current():
    assert (Path(__file__).parents[2] / "docs/reference/hooks.md").read_text() == f"{hooks.page()}\n"


def test_doctor_lists_every_name_and_marks_what_the_job_turns_off(job, capsys):
    file = str(job("[audit.open, safetensors.torch.save_model]"))
    assert main(["doctor", file, "--hooks", "--json"]) == Exit.DONE
    features = json.loads(capsys.readouterr().out)["hooks"]
    listed = {name for one in features for name in (one["feature"], *(hook["name"] for hook in one["hooks"]))}
    assert listed == set(names()) - {"all", "gpu", *Layer}
    off = {one["feature"] for one in features if not one["enabled"]}
    resumes = {"resume-option", "trainer-resume", "trainer-engine", "lightning-resume", "lightning-engine"}
    saves = {"torch-files", "dcp-files", "safetensors-files", "child-saves", "child-files"}
    audits = {"checkpoint-tracking", "settings-files", "named-files", "set-up-files", "early-reads", "task-folders"}
    audits |= {"edited-files", "polled-files", "wrapped-files"}
    libraries = {"lerobot", "ultralytics", "ultralytics-launcher"}
    assert off == {"safe-globals", *audits, *saves, *resumes, *libraries}
    assert main(["doctor", file, "--hooks"]) == Exit.DONE
    lines = capsys.readouterr().out.splitlines()
    assert {"trainer-resume (off)", "safetensors-save"} <= set(lines)
    assert any(line.startswith("  safetensors.torch.save_model (optional) (off)") for line in lines)
    assert all(any(f"Without it, {one.without}." in line for line in lines) for one in FEATURES.values())
    assert all(name in " ".join(hooks.summary(())) for name in FEATURES)


@pytest.mark.parametrize(
    ("value", "expected"),
    [("all", ["all"]), ("wandb, os.execv", ["wandb", "os.execv"]), ("[exec]", ["exec"]), ("", [])],
)
def test_the_setting_takes_a_name_a_line_or_a_list(job, value, expected):
    assert load_job(job(value)).disable_hooks == expected


@pytest.mark.parametrize(
    ("value", "hint"),
    [("log-flush", "log-flushing"), ("[torch.save]", "torch.serialization.save"), ("exec,wand", "wandb")],
)
def test_an_unknown_name_is_refused_with_a_suggestion(job, capsys, value, hint):
    assert main(["check", str(job(value))]) == Exit.WRONG_USE
    message = capsys.readouterr().err
    assert "is not the name of a hook or a feature" in message
    assert f"did you mean {hint}?" in message
