"""Comparing losses, samples and weights, and locating the first difference."""

from tests.drill.builders import plain, traced

from zrun.drill.compare import DIFFERENT, EQUAL, NOT_COMPARED, STEPS, compare

CALM = traced((1, 10))


def test_a_run_that_resumed_and_did_the_same_is_equal() -> None:
    found = compare(CALM, traced((1, 5), (6, 10)))
    assert found.outcome_by_aspect == {"losses": EQUAL, "samples": EQUAL, "rates": EQUAL, "weights": EQUAL}
    assert found.first_difference is None
    assert (found.steps, found.repeated_step_count) == (10, 0)


def test_a_step_that_the_broken_rank_never_completed_is_no_difference_if_another_did() -> None:
    assert DIFFERENT not in compare(CALM, traced((1, 5), (6, 10), stop={1: 4})).outcome_by_aspect.values()


def test_steps_that_were_done_twice_must_be_equal_both_times() -> None:
    again = compare(CALM, traced((1, 8), (4, 10)))
    assert DIFFERENT not in again.outcome_by_aspect.values()
    assert again.repeated_step_count == 10
    other = traced((1, 8), (4, 10))
    wrong = next(one for one in other.steps if (one.attempt, one.step, one.rank) == (1, 6, 1))
    wrong.record.parts["losses"]["loss"] = "0.5"
    found = compare(CALM, other)
    assert found.first_difference is not None
    assert (found.first_difference.step, found.first_difference.rank, found.first_difference.attempt) == (6, 1, 1)


def test_the_first_difference_has_step_rank_and_both_values_to_the_last_bit() -> None:
    found = compare(CALM, traced((1, 10), loss_at={(1, 7): "0.14285714285714288", (0, 9): "3.0"}))
    assert found.outcome_by_aspect == {"losses": DIFFERENT, "samples": EQUAL, "rates": EQUAL, "weights": EQUAL}
    assert str(found.first_difference) == (
        "losses loss at step 7, rank 1, attempt 1: 0.14285714285714285 undisturbed, 0.14285714285714288 disturbed"
    )


def test_different_samples_are_reported_before_different_losses() -> None:
    found = compare(CALM, traced((1, 10), batch_at={(0, 4): "e0-s000005-00000005"}, loss_at={(0, 4): "2.0"}))
    assert found.first_difference is not None
    assert found.first_difference.what == "samples"


def test_weights_are_compared_by_name_on_each_rank() -> None:
    found = compare(CALM, traced((1, 10), weights={"model/w": "aa", "optimizer/w": "cc"}))
    assert found.outcome_by_aspect["weights"] == DIFFERENT
    assert found.first_difference is not None
    assert (found.first_difference.name, found.first_difference.undisturbed, found.first_difference.disturbed) == (
        "optimizer/w",
        "bb",
        "cc",
    )


def test_a_missing_step_and_an_extra_step_are_differences() -> None:
    assert compare(CALM, traced((1, 5), (7, 10))).outcome_by_aspect[STEPS] == DIFFERENT
    assert compare(CALM, traced((1, 11))).outcome_by_aspect[STEPS] == DIFFERENT


def test_metrics_that_are_no_losses_may_differ_and_are_reported() -> None:
    found = compare(traced((1, 4), metrics={"tokens_per_s": "10"}), traced((1, 4), metrics={"tokens_per_s": "11"}))
    assert DIFFERENT not in found.outcome_by_aspect.values()
    assert found.other_differing_metrics == ("tokens_per_s",)


def test_without_a_session_all_four_are_compared_and_the_tensor_is_named() -> None:
    assert set(compare(plain((1, 9)), plain((1, 5), (4, 9))).outcome_by_aspect.values()) == {EQUAL}
    found = compare(plain((1, 9)), plain((1, 5), (4, 9), weights=(2, 4), losses=(2, 5)))
    assert found.outcome_by_aspect == {"losses": DIFFERENT, "samples": EQUAL, "rates": EQUAL, "weights": DIFFERENT}
    assert str(found.first_difference).startswith("weights of Net (weight) at step 4, rank 0, attempt 2")


def test_batches_that_a_resume_reads_and_skips_are_no_difference() -> None:
    resumed = plain((1, 5), (4, 9))
    resumed.steps[5].record.parts["samples"][""] = ["1", "2", "3", "4"]
    assert compare(plain((1, 9)), resumed).outcome_by_aspect["samples"] == EQUAL


def test_other_indices_without_any_effect_are_neither_a_difference_nor_equal() -> None:
    found = compare(plain((1, 9)), plain((1, 5), (4, 9), samples=(2, 4)))
    assert (found.first_difference, found.coverage_gaps) == (None, ("samples were compared in 5 of 9 steps",))
    assert (
        compare(plain((1, 9)), plain((1, 5), (4, 9), samples=(2, 4), losses=(2, 4))).first_difference.what == "samples"
    )


def test_the_first_step_of_an_attempt_lacks_the_update_of_a_second_optimizer() -> None:
    calm = plain((1, 9))
    resumed = plain((1, 5), (4, 9))
    for one in (*calm.steps, *resumed.steps[:5], *resumed.steps[6:]):
        one.record.parts["rates"]["of update -1"] = "0.5"
    assert compare(calm, resumed).outcome_by_aspect["rates"] == EQUAL


def test_after_a_batch_that_was_left_out_nothing_is_compared() -> None:
    shifted = traced((1, 10), loss_at={(0, 6): "9.0", (1, 6): "9.0"}, weights={"model/w": "zz"})
    found = compare(CALM, shifted, until=5)
    assert found.outcome_by_aspect == {"losses": EQUAL, "samples": EQUAL, "rates": EQUAL, "weights": NOT_COMPARED}
    assert "step 6" in found.why_not["weights"]


def test_unreported_values_are_not_called_equal() -> None:
    mute = traced((1, 4))
    for one in mute.steps:
        one.record.parts["losses"].clear()
    found = compare(mute, mute)
    assert found.outcome_by_aspect["losses"] == NOT_COMPARED
    assert "run.report" in found.why_not["losses"]
