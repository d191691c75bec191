"""The histories of each release's machine tests end as they did there, and go on from the same save."""

import functools

import pytest
from tests.golden import histories, shown
from tests.support.golden.other_rules import OTHER_RULES, change_rules
from tests.support.golden.releases import GOLDEN, each_release, version_of

from zrun.core.states import FINAL
from zrun.decisions.events import CoordinatorStarted
from zrun.migrations.replay import ReplayCheck

read_release = functools.lru_cache(1)(histories.read_release)
each_complete_release = pytest.mark.parametrize(
    "release",
    [path for path in sorted(GOLDEN.glob("[0-9]*")) if version_of(path) >= (0, 10)],
    ids=lambda path: path.name,
)


def replay(job, entries, verdict):
    """Return the machine after the correction, and whether there was one."""
    check = ReplayCheck()
    check.note(None, CoordinatorStarted(), 0.0)
    for entry in entries:
        check.note(job, entry.event, entry.at)
    machine = histories.replay(job, entries)
    correction = check.find_correction(machine.job, verdict)
    if correction is not None:
        machine.handle(correction, 0, entries[-1].at)
    return machine, correction is not None


def select_facts(ending):
    """Today's rules decide what an unfinished job does about a fault, and so its state and its latest incident."""
    facts = shown.select_facts(ending["verdict"]) | {"plan": shown.select_plan(ending["plan"])}
    if facts["state"] not in FINAL:
        facts |= {"state": "unfinished", "incidents": facts["incidents"][:-1]}
    return facts


@each_release
def test_a_history_ends_as_it_did(release):
    corrections = 0
    for job, (entries, then) in read_release(release).items():
        machine, is_corrected = replay(job, entries, then["verdict"])
        assert select_facts(histories.describe_ending(machine, entries[-1].at)) == select_facts(then), job
        corrections += is_corrected
    if version_of(release) < (0, 11):  # later rules have not changed yet
        assert corrections


@pytest.mark.extended
@pytest.mark.parametrize("rules", OTHER_RULES)
@each_complete_release
def test_a_final_verdict_holds_under_other_rules(release, rules, monkeypatch):
    for job, (entries, then) in read_release(release).items():
        if then["verdict"]["state"] in FINAL:
            with monkeypatch.context() as patches:
                change_rules(patches, rules)
                machine, _ = replay(job, entries, then["verdict"])
            now = select_facts(histories.describe_ending(machine, entries[-1].at))
            facts = select_facts(then)
            assert now == facts, job


@pytest.mark.extended
@pytest.mark.parametrize("rules", OTHER_RULES)
@each_complete_release
def test_no_attempt_number_is_used_twice_under_other_rules(release, rules, monkeypatch):
    change_rules(monkeypatch, rules)
    for job, (entries, then) in read_release(release).items():
        machine, _ = replay(job, entries, then["verdict"])
        plan = histories.describe_ending(machine, entries[-1].at)["plan"]
        assert plan is None or plan["attempt"] > then["verdict"]["attempt"], job
