"""Which differences of a resume are worth less than starting over."""

import pytest

from zrun.capture.refusal import RefusalError
from zrun.capture.resuming.choice import weigh_differences
from zrun.formats.step_records import Part


def weigh(parts, *, has_checkpoint=False):
    reasons = {Part(part): f"other {part}" for part in parts.split()}
    try:
        return weigh_differences(reasons, has_checkpoint=has_checkpoint).risk
    except RefusalError as refusal:
        return f"refused: {refusal.reason}"


@pytest.mark.parametrize(
    ("parts", "outcome"),
    [
        ("generators", "generators-differ"),
        ("weights losses generators", "generators-differ"),
        ("losses generators samples", "batch-differs"),
        ("generators rates", "refused: other rates"),
        ("weights losses", "refused: other losses"),
    ],
)
def test_only_generators_and_data_order_are_tolerated_with_their_effects(parts, outcome):
    assert weigh(parts) == outcome


def test_nothing_is_tolerated_if_the_script_has_a_checkpoint():
    assert weigh("generators", has_checkpoint=True) == "refused: other generators"
