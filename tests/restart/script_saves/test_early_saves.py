"""What a script without a torch optimizer saves is preserved, and is passed through `restart.args` alone."""

import gc
from pathlib import Path

import pytest
import torch
from tests.support.restart.verification import start
from tests.worker.hooked import install

from zrun.core.ipc.events import RankEventKind
from zrun.restart.script_saves import hooks
from zrun.restart.script_saves.recording import early_saves
from zrun.restart.script_saves.restart_args import extra_arguments

__all__ = ["install", "start"]


@pytest.fixture
def begin(start):
    def begin(number, *arguments):
        attempt = start(number, restart_args=list(arguments))
        attempt.optimizers.clear()
        gc.collect()
        return attempt

    return begin


def save_in_place(value, name):
    torch.save(value, name)


def save_by_rename(value, name):
    torch.save(value, f"{name}.tmp")
    Path(f"{name}.tmp").replace(name)


def save_to_stream(value, name):
    with Path(name).open("wb") as stream:
        torch.save(value, stream)


def save_tensor(value, name):
    torch.save(value["0.bias"], name)


def passed(attempt):
    return [word.removeprefix(f"{Path.cwd()}/") for word in extra_arguments(attempt.rank)]


def has_save_to_pass(attempt):
    reports = [fields for kind, fields in attempt.events if kind is RankEventKind.PROTECTION]
    assert all(report["loop"] == "no-optimizer" for report in reports)
    return bool(reports) and reports[-1].get("has_save_to_pass", False)


def preserved():
    return {path.name: path.read_bytes() for path in Path("run/preserved").rglob("*") if path.is_file()}


@pytest.mark.parametrize("save", [save_in_place, save_by_rename, save_to_stream, save_tensor])
def test_a_restart_that_starts_over_preserves_the_save(begin, save):
    first = begin(1).save("vocabulary.pt").train(3)
    save(first.model.state_dict(), "net.pth")
    content = Path("net.pth").read_bytes()

    second = begin(2).save("vocabulary.pt").train(3)
    save(second.model.state_dict(), "net.pth")
    assert preserved() == {"net.pth": content}


@pytest.mark.parametrize(("passes_before_load", "names"), [(0, []), (1, ["net.pth"])])
def test_only_a_load_before_the_training_is_a_resume(begin, passes_before_load, names):
    begin(1).train(3).save("net.pth")
    begin(2).train(passes_before_load).load("net.pth").train(3).save("net.pth")
    assert list(preserved()) == names


@pytest.mark.parametrize("save", [save_in_place, save_by_rename, save_to_stream])
def test_restart_args_pass_the_newest_complete_save_and_no_option_is_filled_in(begin, save):
    first = begin(1, "{checkpoint}")
    for name in ("net-1.pth", "net-2.pth", "best.pth", "net-3.pth"):
        save(first.train(5).model.state_dict(), name)
    assert has_save_to_pass(first.train())
    with Path("net-3.pth").open("r+b") as file:
        file.truncate(100)

    assert passed(begin(2, "{checkpoint}", "{step}")) == ["net-2.pth", "2"]
    assert hooks.current().handover.checkpoint_for_option() is None


def test_a_save_of_several_files_is_passed_as_its_folder_unless_one_is_missing(begin):
    first = begin(1)
    for epoch in (1, 2, 3):
        first.train(2)
        Path(f"epoch-{epoch}").mkdir()
        first.save(f"epoch-{epoch}/net.pth")
        if epoch < 3:
            first.save(f"epoch-{epoch}/speeds.pth")
    assert passed(begin(2, "{checkpoint}")) == ["epoch-2"]


def test_the_save_of_a_resumed_attempt_is_the_newest(begin):
    begin(1).train(9).save("net-9.pth")
    begin(2).load("net-9.pth").train(2).save("net-2.pth")
    assert passed(begin(3, "{checkpoint}")) == ["net-2.pth"]


@pytest.mark.parametrize(("argument", "words"), [("--resume", ["--resume"]), ("{step}", [])])
def test_a_flag_is_passed_but_no_step_that_zrun_does_not_know(begin, argument, words):
    assert has_save_to_pass(begin(1, argument).train(3).save("net.pth")) == bool(words)
    second = begin(2, argument)
    assert passed(second) == words
    assert has_save_to_pass(second.train(20)) == bool(words)


@pytest.mark.parametrize("argument", ["{checkpoint}", "--resume"])
@pytest.mark.parametrize("earlier_saves", [0, 1])
def test_a_save_that_is_cut_off_is_none_to_pass(begin, argument, earlier_saves):
    first = begin(1, argument)
    for _ in range(earlier_saves):
        first.train(3).save("last.pt")
    with pytest.raises(TypeError, match="pickle"):
        torch.save({"model": first.train(3).model.state_dict(), "batches": (batch for batch in ())}, "last.pt")
    assert not has_save_to_pass(first.train())
    assert passed(begin(2, argument)) == []


@pytest.mark.parametrize("passes_between", [0, 2])
@pytest.mark.parametrize("name", ["last.pt", "best.pt", "epoch-1/net.pt"])
def test_no_file_is_passed_if_another_may_be_the_checkpoint(begin, name, passes_between):
    first = begin(1, "{checkpoint}").train(3)
    Path(name).parent.mkdir(exist_ok=True)
    assert has_save_to_pass(first.save(name))
    first.train(passes_between)
    torch.save({"predictions": torch.zeros(5000)}, "outputs.pt")
    assert not has_save_to_pass(first)

    second = begin(2, "{checkpoint}")
    assert passed(second) == []
    assert "cannot tell whether the checkpoint is" in second.of(RankEventKind.WARNING, "message")[0]


def test_a_folder_is_passed_if_all_the_files_are_in_it(begin):
    Path("out").mkdir()
    begin(1).train(3).save("out/net.pth").save("out/speeds.pth")
    assert passed(begin(2, "{dir}")) == ["out"]


@pytest.mark.parametrize(("argument", "reports"), [("--resume", [True]), ("{checkpoint}", [])])
def test_a_script_that_appends_and_does_not_train_has_a_save_only_for_a_flag(begin, argument, reports):
    first = begin(1, argument).save("checkpoint.pt")
    assert first.of(RankEventKind.PROTECTION, "loop") == []
    Path("rows.csv").open("a").close()
    assert first.of(RankEventKind.PROTECTION, "has_save_to_pass") == reports
    assert len(passed(begin(2, argument))) == len(reports)


@pytest.mark.parametrize("argument", ["--resume", "{checkpoint}"])
def test_what_a_script_with_an_optimizer_computes_before_its_training_is_no_checkpoint(start, argument):
    for number in (1, 2, 3):
        attempt = start(number, restart_args=[argument])
        assert passed(attempt) == []
        attempt.model(torch.ones(20)).sum().backward()
        attempt.save("fisher.pt")
    assert attempt.train(30).outcome == ([], [], [])


def test_a_script_that_stores_many_results_gets_few_copies_and_no_checkpoint(begin, monkeypatch):
    monkeypatch.setattr(early_saves, "_MAX_FILES", 2)
    for number in (1, 2):
        attempt = begin(number, "{checkpoint}")
        assert passed(attempt) == []
        for sample in range(5):
            attempt.train().save(f"gradient-{sample}.pt")
    assert sorted(preserved()) == ["gradient-0.pt", "gradient-1.pt"]
