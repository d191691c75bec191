"""`checkpoint.every` in epochs."""

import pytest
from tests.support.core.job_files import load

from zrun.core.errors import SpecError
from zrun.spec.write import to_yaml


@pytest.mark.parametrize(("text", "epochs"), [("1 epoch", 1), ("3 epochs", 3), ("2 Epochs", 2)])
def test_epochs_replace_the_default_interval_and_round_trip(tmp_path, text, epochs):
    spec = load(tmp_path, f"name: a\nrun: train.py\ncheckpoint: {{every: {text}}}")
    assert (spec.checkpoint.every_steps, spec.checkpoint.every_s, spec.checkpoint.every_epochs) == (None, None, epochs)
    assert load(tmp_path, to_yaml(spec)).checkpoint == spec.checkpoint


@pytest.mark.parametrize("text", ["0 epochs", "0.5 epochs", "epoch"])
def test_invalid_number_of_epochs_is_refused(tmp_path, text):
    with pytest.raises(SpecError) as raised:
        load(tmp_path, f"name: a\nrun: train.py\ncheckpoint: {{every: {text}}}")
    assert "whole number of epochs" in "".join(raised.value.problems)
