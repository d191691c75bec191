"""The command line that a restart of `lerobot-train` gets. A stand-in has the library's parser and its files.

tests/programs/test_lerobot.py runs the real one.
"""

import argparse
import sys
from pathlib import Path
from types import ModuleType, SimpleNamespace

import pytest
from safetensors.torch import save_file
from tests.support.restart.output_files import by_others, write
from tests.support.restart.verification import start
from tests.worker.hooked import install

from zrun.core.diagnosis.error_codes import ErrorCode
from zrun.core.ipc.events import RankEventKind
from zrun.restart.script_saves import hooks, restart_args

__all__ = ["install", "start"]
TYPED = ["--steps=9", "--policy.device=cpu"]
DATE = "outputs/2030-01-02"


@pytest.fixture
def parser(monkeypatch):
    module = ModuleType("lerobot.configs.parser")
    module.parse_plugin_args = lambda _suffix, _words: {}
    monkeypatch.setitem(sys.modules, module.__name__, module)
    return module


@pytest.fixture
def begin(start, install, parser, monkeypatch):
    """`begin(attempt, words)` starts an attempt, and lets LeRobot take its command line."""

    def begin(number, words=TYPED, program="/bin/lerobot-train", **settings):
        attempt = start(number, **settings)
        install(attempt.rank, "safetensors-files", "lerobot")
        monkeypatch.setattr(sys, "argv", [program, *words, *restart_args.extra_arguments(attempt.rank)])
        attempt.words = sys.argv[1:]
        if hasattr(parser, "parse_plugin_args"):
            parser.parse_plugin_args("suffix", attempt.words)
        assert attempt.words == sys.argv[1:]
        return attempt

    return begin


def save(attempt, step, output="out", *, is_whole=True, weights="model.safetensors"):
    folder = Path(output, "checkpoints", f"{step:06}")
    write(folder / "pretrained_model/train_config.json", "{}")
    save_file(attempt.model.state_dict(), folder / "pretrained_model" / weights)
    write(folder / "training_state/training_step.json", "{}")
    save_file(
        {"state/0/step": attempt.model[0].bias.new_ones(1)}, folder / "training_state/optimizer_state.safetensors"
    )
    if is_whole:
        write(folder / "training_state/optimizer_param_groups.json", "[]")
        folder.with_name("last").unlink(missing_ok=True)
        folder.with_name("last").symlink_to(folder.name)
    return attempt


def saved_twice(attempt):
    return save(save(attempt.train(2), 2).train(2), 4)


def resuming(step):
    config = Path(f"out/checkpoints/{step:06}/pretrained_model/train_config.json").absolute()
    return ["--resume=true", f"--config_path={config}"]


@pytest.mark.parametrize(
    "starting_point",
    [
        [],
        ["--policy.path=base"],
        ["--policy.path", "base"],
        ["--reward_model.path=base"],
        ["--config_path=base.json"],
        ["--resume=true", "--config_path=out/checkpoints/000002/pretrained_model/train_config.json"],
        ["--resume", "false"],
    ],
    ids=" ".join,
)
def test_the_newest_checkpoint_replaces_the_starting_point(begin, starting_point):
    typed = [*starting_point, *TYPED]
    first = begin(1, typed)
    assert first.train().words == typed
    second = begin(2, typed)
    assert saved_twice(second).words == typed
    assert begin(3, typed).words == [*TYPED, *resuming(4)]


def test_the_module_resumes_too(begin):
    saved_twice(begin(1))
    assert begin(2, program="/lib/lerobot/scripts/lerobot_train.py").words == [*TYPED, *resuming(4)]


@pytest.mark.parametrize(
    "case",
    [
        {"resume": "never"},
        {"disable_hooks": ["lerobot"]},
        {"has_outside_ranks": True},
        {"program": "lerobot-eval"},
        {"program": "sweep.py"},
    ],
    ids=str,
)
def test_other_restarts_run_the_typed_command(begin, case):
    typed = ["--policy.path=base", *TYPED]
    saved_twice(begin(1, typed, **case))
    assert begin(2, typed, **case).words == typed


@pytest.mark.parametrize(("version", "resumes"), [("0.4.4", False), ("0.7.1", True)])
def test_an_adapter_is_left_out_where_lerobot_would_reset_it(begin, monkeypatch, version, resumes):
    monkeypatch.setitem(sys.modules, "lerobot", SimpleNamespace(__version__=version))
    typed = [*TYPED, "--peft.method_type=LORA"]
    first = saved_twice(begin(1, typed))
    assert (hooks.current().handover.describe_restart() is not None) == resumes
    assert ("resets a PEFT adapter" in str(first.of(RankEventKind.WARNING, "message"))) != resumes
    assert begin(2, typed).words == typed + (resuming(4) if resumes else [])


@pytest.mark.parametrize(("version", "resumes"), [("0.4.4", False), ("0.7.1", True)])
def test_an_adapter_from_a_settings_file_is_recognized_in_the_checkpoint(begin, monkeypatch, version, resumes):
    monkeypatch.setitem(sys.modules, "lerobot", SimpleNamespace(__version__=version))
    typed = ["--config_path=lora.json"]
    first = begin(1, typed)
    for step in (2, 4):
        save(first.train(2), step, weights="adapter_model.safetensors")
    second = begin(2, typed)
    assert second.words == (resuming(4) if resumes else typed)
    assert ("resets a PEFT adapter" in str(second.of(RankEventKind.WARNING, "message"))) != resumes


def test_the_users_restart_args_win(begin):
    typed = ["--policy.path=base", *TYPED]
    saved_twice(begin(1, typed))
    assert begin(2, typed, restart_args=["--from={step}"]).words == [*typed, "--from=4"]
    own = ["--resume=true", "--config_path={dir}/pretrained_model/train_config.json", "--steps=5"]
    assert begin(3, typed, restart_args=own).words == [*TYPED, *resuming(4), "--steps=5"]


@pytest.mark.disables_hooks
def test_a_missing_target_is_reported(begin, parser):
    del parser.parse_plugin_args
    saved_twice(begin(1))
    second = begin(2)
    assert second.words == TYPED
    (warning,) = second.of(RankEventKind.WARNING, "message")
    assert "lerobot is off because lerobot lacks parse_plugin_args" in warning


def test_the_search_for_a_resume_option_leaves_lerobots_parser_alone(begin):
    saved_twice(begin(1))
    with by_others():
        Path("out/checkpoints/000004/pretrained_model/train_config.json").unlink()
    second = begin(2, [])
    assert second.words == []
    assert "train_config.json is missing" in str(second.of(RankEventKind.WARNING, "message"))
    options = argparse.ArgumentParser()
    options.add_argument("--resume")
    assert options.parse_args([]).resume is None


def test_a_save_without_its_last_files_gives_way_to_the_one_before(begin):
    save(saved_twice(begin(1)).train(2), 6, is_whole=False)
    assert begin(2).words == [*TYPED, *resuming(4)]
    assert not Path("out/checkpoints/000006").exists()
    assert list(Path("run/preserved").rglob("000006/pretrained_model/model.safetensors"))


def test_after_a_first_save_that_was_cut_off_the_output_folder_is_renamed(begin):
    save(begin(1).train(2), 2, is_whole=False)
    assert begin(2).words == TYPED
    assert hooks.refusal(FileExistsError("The folder out exists")).code is ErrorCode.SET_UP_RETRIED


def test_a_copy_without_the_link_resumes_from_its_last_save(begin):
    saved_twice(begin(1))
    with by_others():
        Path("out/checkpoints/last").unlink()
    assert begin(2).words == [*TYPED, *resuming(4)]


def test_a_first_save_that_was_cut_off_leaves_another_job_of_that_day_in_place(begin):
    save(begin(1).train(2), 2, f"{DATE}/10-00-00_act", is_whole=False)
    with by_others():
        write(other := Path(DATE, "11-00-00_act/checkpoints/000002/model.safetensors"))
    assert begin(2).words == TYPED
    assert list(Path(DATE).rglob("*.safetensors")) == [other]


def test_the_job_is_told_how_it_resumes_and_not_to_add_a_session(begin):
    first = begin(1).train()
    assert first.of(RankEventKind.PROTECTION, "loop") == ["framework"]
    assert hooks.current().handover.describe_restart() == "by setting its --resume"
