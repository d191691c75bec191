"""Which Ultralytics training a restart continues. tests/programs/test_ultralytics.py runs the real library."""

from contextlib import nullcontext
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from zrun.formats.script_saves import ultralytics_calls as calls
from zrun.integrations.ultralytics import hooks
from zrun.integrations.ultralytics.decision import File, Progress, judge
from zrun.spec.identity.invocation import Caller, Invocation
from zrun.spec.job import JobSpec

BEGAN = {"event": calls.BEGAN, "last": "/runs/train/weights/last.pt", "found": None}
SAVING = {"event": calls.SAVING, "is_final": False}
SAVING_FINAL = {"event": calls.SAVING, "is_final": True}
SAVED = {"event": calls.SAVED, "digest": {"": "1:a"}}
RETURNED = {"event": calls.RETURNED}


def replay(*entries, key="a"):
    return calls.replay_calls([{"key": key} | entry for entry in entries])


@pytest.mark.parametrize(
    ("entries", "file", "progress"),
    [
        ([BEGAN], File.MISSING, Progress.UNSAVED),
        ([BEGAN], File.AS_FOUND, Progress.UNSAVED),
        ([BEGAN], File.OTHER, Progress.UNSAVED),
        ([BEGAN, SAVING], File.AS_FOUND, Progress.UNSAVED),
        ([BEGAN, SAVING], File.CUT_OFF, Progress.UNSAVED),
        ([BEGAN, SAVING], File.OTHER, Progress.RESUMABLE),
        ([BEGAN, SAVING, SAVED], File.AS_SAVED, Progress.RESUMABLE),
        ([BEGAN, SAVING, SAVED], File.MISSING, Progress.LOST),
        ([BEGAN, SAVING, SAVED], File.OTHER, Progress.LOST),
        ([BEGAN, SAVING, SAVED, SAVING], File.CUT_OFF, Progress.CUT_OFF),
        ([BEGAN, SAVING, SAVED, SAVING_FINAL], File.AS_SAVED, Progress.RESUMABLE),
        ([BEGAN, SAVING, SAVED, SAVING_FINAL], File.OTHER, Progress.FINISHED),
        ([BEGAN, SAVING_FINAL, SAVED], File.AS_SAVED, Progress.FINISHED),
        ([BEGAN, SAVING_FINAL, SAVED], File.OTHER, Progress.FINISHED),
        ([BEGAN, SAVING, SAVED, RETURNED], File.AS_SAVED, Progress.FINISHED),
        ([BEGAN, SAVING_FINAL, SAVED, RETURNED, BEGAN], File.AS_FOUND, Progress.UNSAVED),
    ],
)
def test_only_the_trainings_own_file_with_epochs_left_is_resumed(entries, file, progress):
    assert judge(replay(*entries)["a"], file) is progress


def test_the_training_that_was_active_last_comes_last():
    first = {"key": "first"}
    assert list(replay(BEGAN | first, BEGAN, SAVING | first, {"event": "written"})) == ["a", "first"]


def test_a_second_stage_is_the_same_call_after_the_first_has_run_again():
    def describe(source, *first_entries):
        return calls.describe_call(
            dict, {"model": f"{source}/weights/best.pt"}, {"a": replay(*first_entries)["a"].all_folders}
        )

    again = BEGAN | {"last": "/runs/train-3/weights/last.pt"}
    assert describe("/runs/train-3", BEGAN, again) == describe("/runs/train", BEGAN)
    assert describe("/runs/train", BEGAN, again) == describe("/runs/train", BEGAN)
    assert describe("/runs/train-2", BEGAN, again) != describe("/runs/train", BEGAN)


class Trainer:
    """Has what the hooks use of the library's trainer."""

    def __init__(self, folder, arguments):
        self.args = SimpleNamespace(resume=False, **arguments)
        self.save_dir = folder
        self.last = folder / "weights/last.pt"
        self.model = self.resume = None
        self.stop = False


@pytest.fixture
def restart(tmp_path, monkeypatch):
    """`restart()` begins an attempt. It returns `train`, which returns its folder, and whether it was resumed."""
    entries = []
    monkeypatch.setattr(hooks.hooks, "current", Mock())

    def begin():
        tracker = Mock(entries=list(entries), paused=nullcontext)
        tracker.ledger.append = lambda event, **fields: entries.append({"event": event, **fields})
        trainings = hooks._Trainings(Mock(rank=0), tracker)

        def train(*, is_killed=False, **arguments):
            trainer = Trainer(tmp_path / f"train-{len(entries)}", arguments)
            trainings.check_resume(Mock(), trainer, {})
            if trainer.args.resume:
                return trainer.args.save_dir, True
            trainings.set_up_model(Mock(), trainer)
            trainer.last.parent.mkdir(parents=True)
            trainer.last.write_text(trainer.save_dir.name)
            for observer in [trainings.follow_save, trainings.follow_training][: 1 if is_killed else 2]:
                next(steps := observer(trainer))
                with pytest.raises(StopIteration):
                    steps.send((None, None))
            return str(trainer.save_dir), False

        return train

    return begin


def test_a_fold_with_a_name_of_its_own_resumes_after_skipped_ones(restart):
    train = restart()
    train(name="fold1")
    folder, _ = train(name="fold2", is_killed=True)
    assert restart()(name="fold2") == (folder, True)


def test_the_first_of_equal_calls_resumes_while_it_is_the_only_one(restart):
    folder, _ = restart()(is_killed=True)
    train = restart()
    assert train() == (folder, True)
    assert not train()[1]


def test_none_of_several_equal_calls_resumes(restart):
    train = restart()
    train()
    train(is_killed=True)
    assert not restart()(is_killed=True)[1]
    train = restart()
    assert [train()[1], train()[1]] == [False, False]


def test_a_second_stage_continues_only_that_of_its_own_fold(restart):
    def train_fold(train, fold, **options):
        folder, _ = train(name=f"fold{fold}")
        return train(model=f"{folder}/weights/best.pt", **options)

    train = restart()
    train_fold(train, 1)
    folder, _ = train_fold(train, 2, is_killed=True)
    train = restart()
    assert train_fold(train, 2) == (folder, True)
    assert not train_fold(train, 3)[1]


def test_a_rewritten_dataset_makes_another_call(tmp_path):
    data = tmp_path / "fold.yaml"
    data.write_text("train: fold-1")
    first = calls.describe_call(dict, {"data": data})
    assert calls.describe_call(dict, {"data": data}) == first
    data.write_text("train: fold-2")
    assert calls.describe_call(dict, {"data": data}) != first


def test_a_generated_script_is_identified_by_its_training(tmp_path):
    def identify(name, key):
        (tmp_path / name).write_text(f"load({name!r})")
        spec = JobSpec("launch", [str(tmp_path / name)], workdir=str(tmp_path))
        invocation = Invocation.of(spec, {}, 0.0, Caller(["yolo", "train"], tmp_path, frozenset()))
        return invocation.with_generated_script(key).identity

    first = identify("a.py", "one")
    assert identify("b.py", "one").compare(first).words == ()
    assert identify("c.py", "other").compare(first).words == (2,)
