"""A view of any release decodes into one that has every key, and the commands can show it."""

import json

import pytest
from tests.decisions.playbook import fails, killed, running

from zrun.cli.commands.inspecting.status import describe_status
from zrun.cli.output.notices import collect_notices
from zrun.cli.output.verdict import format_verdict
from zrun.client.job import final_code
from zrun.decisions.views.decoding import decode, decode_status
from zrun.decisions.views.schema import AttemptSummary, LossStatus, RankStatus
from zrun.decisions.views.status import job_view


def failed_once():
    play = fails(running(), 1, killed(1, step=7))
    return json.loads(json.dumps(job_view(play.job, play.now, {})))


def paths(value, path=()):
    """Yield the path to every value in a JSON document."""
    children = value.items() if isinstance(value, dict) else enumerate(value) if isinstance(value, list) else ()
    for key, child in children:
        yield (*path, key)
        yield from paths(child, (*path, key))


def at(value, path):
    for key in path:
        value = value[key]
    return value


def test_what_the_coordinator_wrote_is_unchanged():
    written = failed_once() | {"of_a_newer_release": {"a": [1]}}
    before = json.dumps(written)
    decoded = decode_status(written)
    for path in paths(written):
        if not isinstance(at(written, path), dict | list):
            assert at(decoded, path) == at(written, path), path
    assert json.dumps(written) == before


def test_a_missing_key_means_what_it_did_before_it_was_added():
    assert decode(AttemptSummary, {"last_step": 9})["completed_step"] == 9
    assert decode(AttemptSummary, {"last_step": 9, "completed_step": None})["completed_step"] is None
    rank = decode(RankStatus, {})
    assert (rank["watched"], rank["hung"], rank["pid"], rank["phase"]) == (True, False, None, "")
    assert final_code(decode_status({"state": "FAILED"})) == 100
    assert final_code(decode_status({"state": "FAILED", "exit_code": 104})) == 104


@pytest.mark.parametrize(("value", "decoded"), [(2, 2), (0.5, 0.5), ("nan", "nan"), ([], 0.0)])
def test_a_union_keeps_each_of_its_members(value, decoded):
    assert decode(LossStatus, {"value": value})["value"] == decoded


@pytest.mark.parametrize("damage", ["missing", None, "text", 1.5, [[]], {"a": {}}])
def test_the_commands_show_a_status_whichever_key_is_missing_or_has_another_type(damage):
    text = json.dumps(failed_once() | {"state": "FAILED"})
    for *holder, key in paths(json.loads(text)):
        written = json.loads(text)
        if damage == "missing":
            del at(written, holder)[key]
        else:
            at(written, holder)[key] = damage
        status = decode_status(written)
        assert describe_status(status)
        assert format_verdict(status, "/runs/a")
        list(collect_notices(status))
