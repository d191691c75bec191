"""Each feature belongs to a layer. import-linter cannot see an installer, which the table names in a string."""

import importlib

import pytest

from zrun.core.hooks.layers import Layer, layers_in_use
from zrun.core.hooks.patches import is_disabled
from zrun.core.hooks.table import FEATURES, names

LAYERS = list(Layer)


@pytest.mark.parametrize("feature", FEATURES.values(), ids=FEATURES)
def test_a_feature_is_installed_by_its_own_layer_and_needs_no_later_one(feature):
    package = (feature.installer or feature.layer).partition(".")[0]
    assert package in {feature.layer, "integrations", "worker"}
    assert all(LAYERS.index(FEATURES[name].layer) <= LAYERS.index(feature.layer) for name in feature.needs)


@pytest.mark.parametrize("layer", LAYERS)
def test_a_layers_name_turns_it_off_with_the_later_ones(layer):
    assert layer in names()
    assert layer not in FEATURES
    assert callable(importlib.import_module(f"zrun.{layer}").install)
    earlier = LAYERS[: LAYERS.index(layer)]
    left = {one.layer for one in FEATURES.values() if not is_disabled(one, [layer]) and not one.essential}
    assert left == set(earlier)
    assert layers_in_use([layer], observe=False) == (earlier or [Layer.WATCH])


def test_observing_installs_only_the_first():
    assert layers_in_use([], observe=True) == [Layer.WATCH]
