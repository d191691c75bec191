"""Memory per rank: known figures, and invariants for every model, world size and recipe."""

import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from zrun.core.errors import UsageError
from zrun.plan.activations import Activations
from zrun.plan.memory import TrainingOptions, check_fit, estimate_peak, estimate_persistent, largest_micro_batch
from zrun.plan.model import Model, build_model, parse_wrap
from zrun.plan.recipe import RECIPES, parse_recipe
from zrun.plan.strategies import STRATEGIES, Choice, build_layout, list_choices, shard_groups

GB = 10**9
BIG = build_model(27 * GB, 0, [], "params")
MIXED = RECIPES["mixed"]


def whole(name: str, group: int = 64, secondary: int = 0) -> Choice:
    return Choice(STRATEGIES[name], group, secondary)


def test_27_billion_parameters_are_432_gigabytes_in_all() -> None:
    assert estimate_persistent(whole("ddp", 1), BIG, MIXED).total == 432 * GB


def test_zero1_on_64_ranks_is_54_and_54_and_5_06() -> None:
    found = estimate_persistent(whole("zero1"), BIG, MIXED)
    assert (found.parameters, found.gradients, found.optimizer) == (54 * GB, 54 * GB, 5.0625 * GB)
    assert round(found.total / GB) == 113


def test_zero2_on_64_ranks_is_54_and_0_84_and_5_06() -> None:
    found = estimate_persistent(whole("zero2"), BIG, MIXED)
    assert (found.parameters, found.gradients, found.optimizer) == (54 * GB, 0.84375 * GB, 5.0625 * GB)
    assert round(found.total / GB, 1) == 59.9


@pytest.mark.parametrize("name", ["zero3", "fsdp-noreshard"])
def test_all_sharded_over_64_ranks_is_6_75(name: str) -> None:
    assert estimate_persistent(whole(name), BIG, MIXED).total == 6.75 * GB


def test_fsdp_without_reshard_holds_the_whole_model_within_a_step_only() -> None:
    model = build_model(27 * GB, 0, parse_wrap("64x400M").units, "params")
    kept, gone = (
        estimate_peak(whole(name), model, MIXED, TrainingOptions(), None, 1) for name in ("fsdp-noreshard", "zero3")
    )
    assert kept.gathered_parameters == 54 * GB
    assert gone.gathered_parameters == 2 * (2 * 400e6 + 1.4e9)  # a unit, its neighbour, the root


def test_hpz_adds_a_second_copy_spread_over_its_group() -> None:
    found = estimate_persistent(whole("hpz", 64, 8), BIG, MIXED)
    assert found.parameters == pytest.approx((54 / 64 + 54 / 8) * GB)
    assert found.optimizer == 5.0625 * GB


@pytest.mark.parametrize("name", ["hsdp", "mics"])
def test_a_shard_group_needs_the_memory_of_a_world_of_its_size(name: str) -> None:
    assert estimate_persistent(whole(name, 8), BIG, MIXED) == estimate_persistent(whole("zero3", 8), BIG, MIXED)


@pytest.mark.parametrize(
    ("name", "each"), [("mixed", 16), ("bf16", 8), ("fp32", 16), ("fsdp2-mixed", 16), ("8bit", 10 + 2 * 4 / 256)]
)
def test_a_recipe_says_what_a_parameter_costs(name: str, each: float) -> None:
    assert estimate_persistent(whole("ddp", 1), BIG, RECIPES[name]).total == pytest.approx(each * 27 * GB)


def test_a_recipe_can_be_written_by_its_parts() -> None:
    own = parse_recipe("master=none, moments=int8+int8")
    assert (own.parameters, own.master, own.optimizer_bytes) == ("bf16", "none", 2 + 8 / 256)


@pytest.mark.parametrize("text", ["foo", "parameters=none", "moments=fp12", "gather", "x=bf16"])
def test_an_invalid_recipe_is_refused(text: str) -> None:
    with pytest.raises(UsageError):
        parse_recipe(text)


MODELS = st.builds(
    lambda units, root, frozen: build_model(sum(units) + root, int(frozen * (sum(units) + root)), units, "x"),
    st.lists(st.integers(1, 10**10), max_size=12),
    st.integers(1, 10**10),
    st.floats(0, 1),
)
WORLDS = st.sampled_from([(2, 2), (4, 2), (8, 8), (16, 8), (24, 8), (64, 8), (96, 4), (1024, 8)])
NAMES = st.sampled_from(sorted(RECIPES))


@given(MODELS, WORLDS, NAMES)
def test_sharding_more_never_needs_more_and_all_ranks_together_hold_the_model(
    model: Model, world: tuple[int, int], name: str
) -> None:
    place, made = build_layout(*world), RECIPES[name]
    by = {one.label: estimate_persistent(one, model, made) for one in list_choices(place)}
    assert by["ddp"].total >= by["zero1"].total >= by["zero2"].total >= by["zero3"].total
    once = estimate_persistent(whole("ddp", 1), model, made).total
    assert by["zero3"].total * place.world_size == pytest.approx(once)
    for one in list_choices(place):
        held = estimate_persistent(one, model, made)
        assert held.total * place.world_size >= once * (1 - 1e-12)
        high = estimate_peak(one, model, made, TrainingOptions(), None, 1)
        assert high.total >= held.total * (1 - 1e-12)
        assert math.isfinite(high.total)


@given(MODELS, NAMES)
def test_frozen_parameters_cost_their_own_bytes_only(model: Model, name: str) -> None:
    made = RECIPES[name]
    still = Model(model.params, 0, model.wrap_units)
    held = estimate_persistent(whole("ddp", 1), still, made)
    assert (held.gradients, held.optimizer) == (0, 0)
    assert held.parameters == model.params * made.parameter_bytes


@given(WORLDS)
def test_shard_groups_divide_the_world_and_never_cut_a_node_in_unequal_parts(world: tuple[int, int]) -> None:
    place = build_layout(*world)
    for size in shard_groups(place):
        assert 1 < size < place.world_size
        assert place.world_size % size == 0
        assert place.per_node % size == 0 or size % place.per_node == 0


def test_sixteen_super_blocks_are_gathered_four_times_as_large_as_sixty_four_layers() -> None:
    read = parse_wrap("16x(3x420M,427.5M)")
    layers, blocks = (build_model(27 * GB, 0, one, "x") for one in (read.units, read.groups))
    assert (len(layers.wrap_units), len(blocks.wrap_units)) == (64, 16)
    assert {one.params for one in blocks.wrap_units} == {1_687_500_000}
    assert layers.root_unit.params == blocks.root_unit.params == 0
    small, large = (estimate_peak(whole("zero3"), one, MIXED, TrainingOptions(), None, 1) for one in (layers, blocks))
    assert small.gathered_parameters == 2 * (420e6 + 427.5e6)
    assert small.unit_gradients == 2 * 427.5e6
    assert large.gathered_parameters == 2 * 2 * 1_687.5e6
    assert large.unit_gradients == 2 * 1_687.5e6
    assert large.total > small.total


@pytest.mark.parametrize(("total", "word"), [(72.0, "yes"), (72.1, "barely"), (80.0, "barely"), (80.1, "no")])
def test_the_verdict_keeps_the_headroom_free(total: float, word: str) -> None:
    assert check_fit(total, 80, 0.1) == word


@given(MODELS, st.integers(1, 10**9), st.integers(1, 10**13), st.integers(1, 4))
def test_the_largest_micro_batch_fits_and_one_more_does_not(
    model: Model, sample: int, memory: int, accumulate: int
) -> None:
    habits, kept = TrainingOptions(accumulation_steps=accumulate), Activations(sample, sample / 8)
    found = largest_micro_batch(whole("zero3"), model, MIXED, habits, kept, memory)

    def fits(count: int) -> bool:
        total = estimate_peak(whole("zero3"), model, MIXED, habits, kept, count).total
        return check_fit(total, memory, habits.headroom) == "yes"

    assert found == 0 or fits(found)
    assert not fits(found + 1)


def test_unsharded_gradients_are_counted_during_accumulation() -> None:
    model = build_model(27 * GB, 0, parse_wrap("64x400M").units, "x")
    every, last = (
        estimate_peak(whole("zero3"), model, MIXED, TrainingOptions(accumulation_steps=4, gradient_sync=one), None, 1)
        for one in ("every", "last")
    )
    assert last.reduction_buffers - every.reduction_buffers == 54 * GB


def test_ddp_holds_gradients_twice_unless_buckets_are_views() -> None:
    copy, view = (
        estimate_peak(whole("ddp", 1), BIG, MIXED, TrainingOptions(ddp_buckets=one), None, 1)
        for one in ("copy", "view")
    )
    assert copy.total - view.total == 54 * GB


@pytest.mark.parametrize("text", ["", "16x", "16x(400M", "x400M", "400M)", "4x(", "400M,,1M", "3y4", "2x3x", "0x4M"])
def test_an_invalid_list_of_units_is_refused(text: str) -> None:
    with pytest.raises(UsageError):
        build_model(27 * GB, 0, parse_wrap(text).units or [0], "x")


def test_units_larger_than_the_model_are_refused_with_both_numbers() -> None:
    with pytest.raises(UsageError, match=r"2,000,000,000 parameters, but the model has only 1,000,000,000"):
        build_model(GB, 0, parse_wrap("10x200M").units, "x")
