"""A rank records steps with torch's real profiler, gives way to the script's own, and survives its failures."""

import asyncio
import json
import signal
import time

import pytest
import torch

from zrun.agent.monitor.profiles import Profiles
from zrun.agent.monitor.trace_summary import Event, summarize, top_operators
from zrun.core import env
from zrun.core.hooks import patches
from zrun.core.ipc import heartbeat, profiles
from zrun.core.ipc.heartbeat import Phase
from zrun.core.ipc.heartbeat_reader import HeartbeatReader
from zrun.core.ipc.heartbeat_writer import HeartbeatWriter
from zrun.core.ipc.settings import RankSettings
from zrun.watch.rank import profiling
from zrun.watch.rank.context import RankContext
from zrun.wire.profile import Profile


class Rank:
    """A rank whose step is one matrix product, and the agent's end of its heartbeat."""

    def __init__(self, folder):
        path = heartbeat.heartbeat_path(folder, 0)
        heartbeat.create_heartbeat(path, 0, 1, 0.0)
        self.folder = folder
        self.context = RankContext(0, 1, 1, RankSettings(), heartbeat=HeartbeatWriter(path))
        self.context.enter_phase(Phase.STEP)
        self.agent = HeartbeatReader(path)
        self.serial = 0

    def ask(self, steps):
        self.serial += 1
        self.agent.request_profile(profiles.pack_request(self.serial, steps))

    def steps(self, count):
        for step in range(count):
            torch.mm(torch.ones(4, 4), torch.ones(4, 4))
            for listener in self.context.step_listeners:
                listener(step)
            assert self.context.phase()[0] is Phase.STEP

    def answer(self):
        return json.loads(profiles.answer_path(self.folder, 0).read_text())

    def products(self):
        summary = summarize(profiles.trace_path(self.folder, 0), self.folder / f"copy-{self.serial}.json")
        return sum(one.calls for one in summary.operators if one.name == "aten::mm")


@pytest.fixture
def rank(tmp_path, monkeypatch):
    monkeypatch.setenv(env.SPOOL_DIR, str(tmp_path))
    made = Rank(tmp_path)
    hooks = patches.acquire("profiling")
    profiling.install(hooks, made.context)
    yield made
    hooks.remove()
    signal.signal(profiling._END_SIGNAL, signal.SIG_DFL)
    assert not torch.autograd._profiler_enabled()


def products_in(profile):
    return sum(event.name == "aten::mm" for event in profile.events())


def test_each_request_records_as_many_steps_as_it_names(rank):
    for steps in (3, 1):
        rank.ask(steps)
        rank.steps(10)
        assert (rank.answer()["state"], rank.answer()["steps"], rank.products()) == ("done", steps, steps)


def test_the_pauses_have_phases_of_their_own(rank, monkeypatch):
    phases = []
    for name in ("prepare_trace", "export_chrome_trace"):
        monkeypatch.setattr(torch.profiler.profile, name, noting(getattr(torch.profiler.profile, name), rank, phases))
    rank.ask(1)
    rank.steps(2)
    assert phases == [Phase.OWN, Phase.OWN]


def noting(method, rank, phases):
    def noted(*args):
        phases.append(rank.agent.read().phase)
        return method(*args)

    return noted


@pytest.mark.parametrize(
    "own",
    [
        torch.profiler.profile,
        lambda: torch.profiler.profile(schedule=torch.profiler.schedule(wait=5, warmup=1, active=1)),
        torch.autograd.profiler.profile,
    ],
    ids=["recording", "waiting", "autograd"],
)
def test_a_request_is_refused_while_the_scripts_profiler_is_open(rank, own):
    with own():
        rank.ask(1)
        rank.steps(3)
    assert rank.answer() | {"request": 0} == {
        "request": 0,
        "state": "refused",
        "why": "the script's own profiler is active",
    }
    rank.ask(1)
    rank.steps(3)
    assert rank.products() == 1


def test_a_recording_ends_when_the_script_starts_its_own_profiler(rank):
    rank.ask(50)
    rank.steps(3)
    with torch.profiler.profile() as own:
        rank.steps(4)
    assert (products_in(own), rank.products(), rank.answer()["steps"]) == (4, 2, 2)
    assert "its own profiler" in rank.answer()["why"]


@pytest.mark.parametrize("method", ["prepare_trace", "start_trace", "export_chrome_trace"])
def test_a_failure_of_the_profiler_fails_only_the_request(rank, monkeypatch, method):
    def fail(*_):
        raise RuntimeError("CUPTI is missing")

    with monkeypatch.context() as broken:
        broken.setattr(torch.profiler.profile, method, fail)
        rank.ask(1)
        rank.steps(3)
    assert rank.answer()["state"] == "failed"
    assert "CUPTI is missing" in rank.answer()["why"]
    with torch.profiler.profile() as own:
        rank.steps(2)
    assert products_in(own) == 2


@pytest.mark.parametrize("limit", ["LONGEST_S", "MOST_BYTES"])
def test_a_recording_ends_at_its_limit_although_no_step_does(rank, monkeypatch, limit):
    rank.ask(50)
    rank.steps(2)
    monkeypatch.setattr(profiling, limit, -1)
    rank.context.poll(at_boundary=False)
    time.sleep(0)  # Python runs the handler after a call
    assert (rank.answer()["state"], rank.answer()["steps"]) == ("done", 1)


def test_the_agent_stores_the_trace_and_serves_one_request_at_a_time(rank, tmp_path):
    requests = Profiles(tmp_path, lambda _rank, request: rank.agent.request_profile(request))
    states = []

    def take():
        asked = Profile("name", 0, "a", "asked")
        return requests.take(asked, 2, tmp_path / "run", lambda: True, lambda one: states.append(one.state))

    async def run():
        first = asyncio.create_task(take())
        await asyncio.sleep(0)
        second = await take()
        rank.steps(3)
        return await first, second

    done, refused = asyncio.run(run())
    assert (states, done.state, done.steps, refused.state) == (["waiting"], "done", 2, "refused")
    assert [one.calls for one in done.operators if one.name == "aten::mm"] == [2]
    assert json.loads((tmp_path / "run/rank-0.json").read_text())["traceEvents"]
    assert not profiles.trace_path(tmp_path, 0).exists()


def test_the_own_times_are_those_that_torch_computes(tmp_path):
    model = torch.nn.Sequential(torch.nn.Linear(64, 64), torch.nn.ReLU())
    with torch.profiler.profile() as profile:
        model(torch.ones(64, 64)).sum().backward()
    profile.export_chrome_trace(str(tmp_path / "trace"))
    expected = {one.key: one.self_cpu_time_total for one in profile.key_averages()}
    operators = summarize(tmp_path / "trace", tmp_path / "copy").operators
    assert len(operators) > 10
    for one in operators:
        assert 1e6 * one.seconds == pytest.approx(expected[one.name], abs=1.0), one.name


def test_an_operator_that_outlasts_its_caller_takes_only_the_overlap_from_it():
    events = [Event("backward", ts=0, dur=10e6), Event("all_reduce", ts=8e6, dur=20e6)]
    assert [(one.name, one.seconds) for one in top_operators(events)] == [("all_reduce", 20), ("backward", 8)]
