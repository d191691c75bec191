"""Every rank reads back its own values, although it sent only those that differ."""

import json
from pathlib import Path

from hypothesis import given, settings
from hypothesis import strategies as st

from zrun.formats.checkpoint.catalog import Catalog
from zrun.formats.checkpoint.manifest import FORMAT, Manifest
from zrun.state.components.merged_values import collect_values
from zrun.state.parts import Parts
from zrun.state.tensors.reader import CheckpointReader
from zrun.watch.rank.consensus import Consensus

VALUES = st.dictionaries(st.sampled_from("abc"), st.sampled_from([1, 1.0, True, None, {"x": [0.0]}, {"x": [-0.0]}]))


def text(values):
    return json.dumps(values, sort_keys=True)


@settings(deadline=None)
@given(st.lists(VALUES, min_size=1, max_size=6))
def test_each_rank_gets_its_own_values_and_another_world_the_first_holders(ranks):
    world = len(ranks)
    merged = collect_values(Parts(Consensus(0, 1), world), ranks, "ddp")()
    made = Manifest("j", "j", 1, 1, None, world, "ddp", "", [], {}, merged, format=FORMAT, catalog=Catalog({}, {}, []))
    manifest = Manifest.from_json(made.to_json())
    for rank, own in enumerate(ranks):
        assert text(CheckpointReader(Path(), manifest, rank, world).values) == text(own)
    firsts = {key: value for own in reversed(ranks) for key, value in own.items()}
    assert text(CheckpointReader(Path(), manifest, 0, world + 1).values) == text(firsts)
