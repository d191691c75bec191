"""A restarted rank waits only for a file that a rank has read too early before."""

import os
import time
from functools import partial
from types import SimpleNamespace

import pytest

from zrun.core import env
from zrun.core.ipc.settings import RankSettings
from zrun.core.run_dir import RunFolder
from zrun.formats import set_ups
from zrun.restart.set_up_files import hooks, stale_reads, waiting
from zrun.watch.process.file_events import FileEvent, Operation
from zrun.watch.rank.context import RankContext


class RestartedError(BaseException):
    """Stands for the exit of a rank."""


class Run:
    """A run of two nodes with two ranks each, in virtual time. Attempt 1 has published `file`, and formed its group."""

    def __init__(self, folder, monkeypatch):
        self.folder = RunFolder(folder / "run")
        self.folder.root.mkdir()
        self.monkeypatch = monkeypatch
        self.now = 1005.0
        self.events = []
        """Each pause of a rank runs the first of these."""
        self.attempt = 1
        self.file = folder / "port"
        self.write("old")
        set_ups.record_end(self.folder, 1, 1000, 1010)

        monkeypatch.setenv(env.RUN_DIR, str(self.folder.root))
        clock = SimpleNamespace(sleep=self.sleep, monotonic=lambda: self.now, time=time.time)
        for module in (hooks, stale_reads, waiting):
            monkeypatch.setattr(module, "time", clock)
        monkeypatch.setattr(hooks.OldFiles, "_keep_checking", lambda _: None)
        monkeypatch.setattr(stale_reads, "os", SimpleNamespace(_exit=self.exit))

    def sleep(self, seconds):
        self.now += seconds
        if self.events:
            self.events.pop(0)()

    def exit(self, _status):
        raise RestartedError

    def restart(self):
        self.attempt += 1
        self.now += 100
        set_ups.record_beginning(self.folder, self.attempt)
        os.utime(self.folder.root / f"set-ups/began_{self.attempt}", (self.now, self.now))
        self.ranks = []
        for number in range(4):
            self.monkeypatch.setenv("LOCAL_RANK", str(number % 2))
            self.ranks.append(hooks.SetUp(RankContext(number, 4, self.attempt, RankSettings())).begin())

    def write(self, text, by=None):
        if by is not None:
            self.ranks[by].on_event(FileEvent(Operation.EXTEND, str(self.file), os.O_WRONLY))
        self.now += 0.001
        self.file.write_text(text)
        os.utime(self.file, (self.now, self.now))

    def read(self, rank, *events):
        """Return the text, and the seconds that the rank has waited for it."""
        self.events = list(events)
        began = self.now
        self.ranks[rank].on_event(FileEvent(Operation.READ, str(self.file), os.O_RDONLY))
        return self.file.read_text(), round(self.now - began, 1)

    def arrive(self, rank):
        self.monkeypatch.setenv("LOCAL_RANK", str(rank % 2))
        self.ranks[rank].before_group()

    def form_group(self, rank):
        self.arrive(rank)
        self.ranks[rank].after_group()

    def restarts(self, rank, within_s=60):
        """Whether the rank's periodic checks end the attempt."""
        try:
            for _ in range(within_s):
                self.ranks[rank]._reads.check()
                self.now += 1
        except RestartedError:
            return True
        return False

    def read_too_early(self):
        assert self.read(1)[1] == 0
        self.write(f"of attempt {self.attempt}", by=0)
        return self.restarts(1)


@pytest.fixture
def run(tmp_path, monkeypatch):
    run = Run(tmp_path, monkeypatch)
    run.restart()
    return run


@pytest.fixture
def proved(run):
    """The attempt after a stale read."""
    assert run.read_too_early()
    run.restart()
    return run


# The proof


def test_a_cache_is_read_at_once_in_every_attempt(run, capsys):
    for _ in range(2):
        assert run.read(1) == ("old", 0)
        run.form_group(0)
        run.form_group(1)
        assert not run.restarts(1)
        run.restart()
    assert capsys.readouterr().err == ""


def test_a_rank_that_has_its_group_before_rank_0_still_finds_the_change(run):
    run.read(1)
    run.form_group(1)
    assert not run.restarts(1)
    run.write("new", by=0)
    began = run.now
    run.form_group(0)
    assert run.now - began > 2 * stale_reads.POLL_S, "rank 0 would begin to train"
    assert run.restarts(1, within_s=1)


def test_such_a_rank_can_also_read_too_early_after_its_own_group(run):
    run.form_group(1)
    assert run.read_too_early()
    run.restart()
    run.form_group(1)
    assert run.read(1, partial(run.write, "new")) == ("new", 0.5)


def test_a_read_after_a_common_group_is_never_stale(run):
    run.arrive(0)
    run.form_group(1)
    assert not run.read_too_early()


def test_a_change_after_the_group_of_rank_0_proves_nothing(run):
    run.read(1)
    began = run.now
    run.form_group(0)
    assert run.now == began
    run.read(2)
    run.write("new", by=0)
    for rank in (1, 2):
        run.form_group(rank)
        assert not run.restarts(rank)


def test_equal_content_is_no_change_even_while_it_is_being_written(run):
    run.read(1)
    for text in ("", "ol", "old"):
        run.write(text, by=0)
        assert not run.restarts(1)
    run.form_group(0)
    run.form_group(1)
    assert not run.restarts(1)


def test_a_script_may_poll_for_the_new_value(run):
    run.read(1)
    run.write("new", by=0)
    run.arrive(0)
    assert not run.restarts(1, within_s=3)
    assert run.read(1) == ("new", 0)
    run.form_group(1)
    assert not run.restarts(1)


@pytest.mark.parametrize("event", ["open", "os.rename"])
def test_a_rank_knows_of_its_own_change(run, event):
    run.read(1)
    name = str(run.file)
    opening = FileEvent(Operation.EXTEND, name, os.O_WRONLY)
    run.ranks[1].on_event(opening if event == "open" else FileEvent(Operation.MOVE, "draft", target_name=name))
    run.write("new")
    assert not run.restarts(1)


def test_rank_0_may_have_a_child_process_rewrite_what_it_has_read(run):
    run.read(0)
    run.write("new")
    assert not run.restarts(0)
    run.form_group(0)
    assert not run.restarts(0)


def test_rank_0_can_read_too_early_as_well(run):
    run.read(0)
    run.arrive(0)
    run.write("new", by=3)
    assert run.restarts(0)
    run.restart()
    assert run.read(0, partial(run.write, "newer")) == ("newer", 0.5)


@pytest.mark.parametrize("modified", [900, 2000])
def test_inputs_and_files_of_this_attempt_may_change(run, modified):
    os.utime(run.file, (modified, modified))
    assert not run.read_too_early()


def test_a_job_that_forms_no_group_is_left_alone(run):
    next(run.folder.root.glob("set-ups/ended_*")).unlink()
    run.write("progress")
    run.restart()
    assert not run.read_too_early()


def test_an_attempt_that_has_died_before_its_group_has_left_its_file_too(run):
    run.write("of a killed attempt")
    run.restart()
    assert run.read_too_early()


def test_a_node_that_cannot_see_the_records_of_rank_0_judges_nothing(run):
    (run.folder.root / "set-ups/attempt-2/started").unlink()
    assert not run.read_too_early()


def test_a_rank_that_fails_at_an_old_port_lets_rank_0_prove_it(run):
    run.read(1)
    run.events = [lambda: None, partial(run.write, "new"), partial(run.arrive, 0)]
    with pytest.raises(RestartedError):
        run.ranks[1].__exit__(None, ConnectionRefusedError(), None)


def test_any_other_error_stands_once_rank_0_has_arrived(run):
    run.read(1)
    run.events = [partial(run.arrive, 0)]
    began = run.now
    run.ranks[1].__exit__(None, ValueError(), None)
    assert run.now - began == stale_reads.POLL_S


def test_ever_new_files_do_not_restart_the_job_for_ever(run, capsys):
    outcomes = []
    for number in range(4):
        run.file = run.file.with_name(f"port-{number}")
        run.write("old")
        run.restart()
        outcomes.append(run.read_too_early())
    assert outcomes == [True, True, True, False]
    assert "the ranks may disagree" in capsys.readouterr().err


# The wait


def test_a_rank_waits_for_the_whole_new_value_in_every_later_attempt(proved, capsys):
    for attempt in (3, 4):
        writes = [partial(proved.write, text) for text in ("", "", "ne", "new")]
        assert proved.read(3, proved.file.unlink, *writes) == ("new", 1.5)
        assert f"attempt {attempt} waits up to 120 s for {proved.file}" in capsys.readouterr().err
        proved.restart()


def test_other_files_are_still_read_at_once(run):
    cache = run.file.with_name("cache")
    cache.write_text("rows")
    os.utime(cache, (1005, 1005))
    assert run.read_too_early()
    run.restart()
    run.file = cache
    assert run.read(1) == ("rows", 0)


def test_the_writer_and_a_late_reader_do_not_wait(proved):
    assert proved.read(0) == ("of attempt 2", 0)
    proved.write("new", by=0)
    assert proved.read(1) == ("new", 0)


def test_equal_content_ends_the_wait(proved):
    assert proved.read(1, partial(proved.write, "of attempt 2")) == ("of attempt 2", 0.5)


def test_the_wait_ends_with_the_set_up_of_rank_0_and_of_the_nodes_first_rank(proved):
    assert proved.read(3, partial(proved.arrive, 0), partial(proved.arrive, 2)) == ("of attempt 2", 0.5)
    assert proved.read(1) == ("of attempt 2", 0)


def test_the_limit_is_fixed_and_a_file_restarts_the_job_only_once(proved, capsys):
    for _ in range(2):
        assert proved.read(1)[1] == 120
        assert proved.read(1)[1] == 0
        proved.write(f"late in attempt {proved.attempt}", by=0)
        assert not proved.restarts(1)
        said = capsys.readouterr().err
        assert "has waited in vain" in said
        assert f"has read {proved.file} as an earlier start had left it" in said
        proved.restart()
