"""A save's reference, as it was first written with the length of the first learning rate."""

from pathlib import Path

from zrun.formats.script_saves.history import SaveId
from zrun.restart.verify.references import References


def test_a_reference_says_how_long_the_first_rate_has_lasted():
    reference = References(Path(__file__).parents[1] / "reference-1/node-0", 0).read(SaveId(1, 20))
    beginning = reference.beginning
    assert (beginning.rates, beginning.first_save_step, beginning.last_step_at_first_rate) == ([1e-3] * 3, 5, 10)
