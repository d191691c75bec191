"""Which pipeline stage a rank of Megatron-LM reports."""

from types import SimpleNamespace

import pytest

from zrun.integrations.megatron import _report_stage


@pytest.mark.parametrize(("initialized", "stages", "expected"), [(True, 4, [3]), (True, 1, []), (False, 4, [])])
def test_only_a_rank_of_a_pipeline_reports_its_stage(initialized, stages, expected):
    mpu = SimpleNamespace(
        model_parallel_is_initialized=lambda: initialized,
        get_pipeline_model_parallel_world_size=lambda: stages,
        get_pipeline_model_parallel_rank=lambda: stages - 1,
    )
    reported = []
    rank = SimpleNamespace(warn=pytest.fail, note=lambda _kind, index: reported.append(index))
    _report_stage(rank, SimpleNamespace(mpu=mpu))
    assert reported == expected
