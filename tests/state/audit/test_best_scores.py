"""A Session's restart that has forgotten its best score ends before it replaces the best save with a worse one."""

from textwrap import dedent

import pytest
from tests.support.state.scripts import loop
from tests.support.state.variables import process_group, run

from zrun.core.diagnosis.risks import ResumeRiskError
from zrun.formats.script_saves.file_types import kind_of_name
from zrun.restart.script_saves import hooks
from zrun.restart.verify import results
from zrun.watch.process.file_events import FileEvent, Operation

__all__ = ["process_group", "run"]

AUTOMATIC = {"strict": False, "requested_attempt": 1}
WORSE = "[0.9, 0.5, 0.7]"
BETTER = "[0.9, 0.5, 0.3]"
HELPERS = """
save = seen[0]

def checkpoint(score, is_best):
    save("last.pt", score)
    if is_best:
        save("best.pt", score)

class Stopper:
    def __init__(self):
        self.best = float("inf")
    def check(self, error):
        if error >= self.best - 0.01:
            print("no better")
        else:
            save("best.pt", error)
            self.best = error
    def return_early(self, error):
        if error >= self.best:
            return
        self.best = error
        save("best.pt", error)
"""
INFINITE = "best = float('inf')"
USUAL = (INFINITE, "save('last.pt', error)\nif error < best:\n    best = error\n    save('best.pt', error)")
FORMS = {
    "usual": USUAL,
    "save first": (INFINITE, "if error < best:\n    save('best.pt', error)\n    best = error"),
    "flag": (INFINITE, "is_best = error < best\nbest = min(error, best)\ncheckpoint(error, is_best)"),
    "accuracy": ("best = 0", "score = 1 - error\nif score > best:\n    best = score\n    save('best.pt', error)"),
    "object": ("stopper = Stopper()", "stopper.check(error)"),
    "none": ("best = None", "if best is None or error < best:\n    best = error\n    save('best.pt', error)"),
    "none, rising": (
        "best = None",
        "score = 1 - error\nif best is None or not score <= best:\n    save('best.pt', error)\n    best = score",
    ),
    "early return": ("stopper = Stopper()", "stopper.return_early(error)"),
    "early continue": (
        "best = None",
        "if best is not None and error >= best:\n    continue\nbest = error\nsave('best.pt', error)",
    ),
}
UNKNOWN_DIRECTION = {
    "none, with a flag": (
        "best = None",
        "is_best = best is None or error < best\nif is_best:\n    best = error\n    save('best.pt', error)",
    ),
    "tensor": (INFINITE, "loss = torch.tensor(error)\nif loss < best:\n    best = loss\n    save('best.pt', error)"),
}
SOUND = {
    "only printed": (INFINITE, "if error < best:\n    best = error\nsave('last.pt', error)"),
    "no save after a divergence": (
        INFINITE,
        "if error > best + 9:\n    continue\nbest = min(best, error)\nsave('last.pt', error)",
    ),
    "no step after a spike": (
        "previous = float('inf')",
        "if error > 9 * previous:\n    continue\nprevious = error\noptimizer.step()\nsave('last.pt', error)",
    ),
    "a new file": (INFINITE, "if error < best:\n    best = error\n    save(f'best-{epoch}.pt', error)"),
    "a note": (INFINITE, "if error < best:\n    best = error\n    save('best.txt', error)"),
    "counter": ("count = 0", "count += 1\nif count < epoch + 9:\n    save('last.pt', error)"),
    "timer": ("due = 0.0", "now = 9 + error\nif now > due:\n    due = now + 0.01\n    save('last.pt', error)"),
    "elapsed time": (
        "import time\nstart = time.time()\nsaved_at = 0.0",
        (
            "elapsed = time.time() - start + 900 * (epoch == 1)\n"  # the attempt before the fault has run for longer
            "if elapsed < saved_at + 1e-9:\n    continue\nsaved_at = elapsed\nsave('last.pt', error)"
        ),
    ),
    "in the state": (
        "",
        "if error < run.state.get('best', 9):\n    run.state['best'] = error\n    save('best.pt', error)",
    ),
}


@pytest.fixture(autouse=True)
def saving(run, monkeypatch):
    """Give the script a function that saves, and tells zrun of it as the hook of torch.save does."""
    monkeypatch.setattr(results, "_KILLED_WITHIN_S", 0)
    monkeypatch.setattr(hooks, "_session_listeners", [])

    def save(name, score):
        path = run.folder / name
        hooks.report_under_session(lambda: FileEvent(Operation.WRITE, path, kind=kind_of_name(path)))
        path.write_text(str(score))

    run.seen.append(save)


def script_of(form, errors):
    """The lines of `form` run after each of three epochs."""
    setup, evaluation = form
    lines = "".join(f"        {line}\n" for line in [f"error = {errors}[epoch]", *evaluation.splitlines()])
    return dedent(HELPERS) + loop(setup).replace("\nmain()", f"\n{lines}main()")


def interrupt(run, form, errors):
    script = script_of(form, errors)
    run.attempt(script, save=23, crash=25, **AUTOMATIC)
    return script


def best_save(run):
    return (run.folder / "best.pt").read_text()


# These must still restart


@pytest.mark.parametrize("kind", FORMS)
def test_a_training_that_still_improves_goes_on(run, kind):
    run.attempt(interrupt(run, FORMS[kind], BETTER), **AUTOMATIC)
    assert best_save(run) == "0.3"


@pytest.mark.parametrize("kind", SOUND)
def test_a_job_that_replaces_no_best_save_goes_on(run, kind):
    run.attempt(interrupt(run, SOUND[kind], WORSE), **AUTOMATIC)


@pytest.mark.parametrize(
    "settings",
    [
        {"restarts_requested": True},
        {"requested_attempt": 2},
        {"requested_attempt": 2, "is_launch_unasked": True},
        {"transient": ["best"]},
    ],
)
def test_a_job_that_asks_for_restarts_a_resume_a_requeue_and_an_exempt_score_go_on(run, settings):
    run.attempt(interrupt(run, USUAL, WORSE), **AUTOMATIC | settings)
    assert best_save(run) == "0.7"


# These stop


@pytest.mark.parametrize("kind", FORMS | UNKNOWN_DIRECTION)
def test_a_worse_model_ends_the_restart_before_its_save(run, kind):
    script = interrupt(run, (FORMS | UNKNOWN_DIRECTION)[kind], WORSE)
    with pytest.raises(ResumeRiskError, match=r"has forgotten that \S*best was .*, and would replace .*best\.pt"):
        run.attempt(script, **AUTOMATIC)
    assert best_save(run) == "0.5"


def test_the_score_is_not_forgotten_in_a_second_fault(run):
    script = interrupt(run, USUAL, WORSE)
    run.attempt(script, save=26, crash=28, **AUTOMATIC)
    with pytest.raises(ResumeRiskError, match=r"best was 0\.5"):
        run.attempt(script, **AUTOMATIC)
