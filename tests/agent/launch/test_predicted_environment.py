"""The environment of a head start agrees with the one that the attempt will have."""

import pytest
from tests.agent.launch.test_launch import PLAN, where

from zrun.agent.head_start.variables import changed_at_import, predict_environment
from zrun.agent.launch import torchrun
from zrun.spec.job import JobSpec, Torchrun, spec_to_dict

GIVEN = {"A": "1", "RANK": "7", "PET_NNODES": "2", "SLURM_NTASKS": "8", "ZRUN_TOKEN": "x", "KEY": "s3cret"}


@pytest.mark.parametrize("form", [None, Torchrun()])
@pytest.mark.parametrize("more", [{}, {"PYTHONPATH": "/lib", "PYTHONHASHSEED": "5", "CUDA_VISIBLE_DEVICES": "1"}])
@pytest.mark.parametrize("fields", [{}, {"observe": True}, {"seed": 3, "env": {"PYTHONPATH": "/own", "RANK": "1"}}])
def test_the_prediction_holds(tmp_path, monkeypatch, form, more, fields):
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    spec = JobSpec(name="toy", run=["train.py"], torchrun=form, secrets=["KEY"], **fields)
    final, _ = torchrun.environment(spec, PLAN, where(tmp_path), GIVEN | more, {"KEY": "s3cret"}, shim=1)
    assert changed_at_import(predict_environment(spec_to_dict(spec), GIVEN | more), final) == []


def test_any_unknown_difference_counts():
    first = {"GONE": "", "OTHER": "1", "SAME": "1", "PYTHONPATH": "/a"}
    final = {"NEW": "", "OTHER": "2", "SAME": "1", "PYTHONPATH": "/b:/spool/rank-path", "ZRUN_ATTEMPT": "1"}
    assert changed_at_import(first, final) == ["GONE", "NEW", "OTHER", "PYTHONPATH"]
