"""A journaled finding and the stored chart of the time account keep their meaning."""

import json
from pathlib import Path

import msgspec
from tests.golden import formats
from tests.support.golden.releases import without_new_fields

from zrun.coordinator.jobs.series import FILE, Series
from zrun.core.run_dir import RunFolder
from zrun.decisions.events import Event

HERE = Path(__file__).parent / "time-1"


def test_a_finding_decodes_to_the_same_fields():
    sample = json.loads((HERE / "finding.json").read_text())
    decode = msgspec.msgpack.Decoder(Event).decode
    decoded = formats.as_json(decode(bytes.fromhex(sample["hex"])))
    assert without_new_fields(decoded, sample["value"]) == sample["value"]


def test_the_chart_is_unchanged():
    assert Series(RunFolder(HERE), None).to_dict()["time"] == json.loads((HERE / FILE).read_text())["time"]
