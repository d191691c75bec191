"""A restart may load options, paths and NumPy's numbers from the job's own checkpoint, and nothing else that torch refuses."""

import argparse
import pickle
import shutil
import zipfile
from fractions import Fraction
from pathlib import Path, PurePosixPath
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from tests.support.restart.handover import parse
from tests.support.restart.verification import start
from tests.worker.hooked import install

from zrun.core.diagnosis.error_codes import ErrorCode
from zrun.restart.script_saves import hooks, restart_args

__all__ = ["install", "parse", "start"]

OPTIONS = argparse.Namespace(rate=0.1)


@pytest.fixture
def restart(start, install, parse):
    def restart(options, *, is_export=False, option="--resume", **settings):
        first = start(1).train(2)
        optimizer = None if is_export else first.optimizers[0].state_dict()
        torch.save({"model": first.model.state_dict(), "optimizer": optimizer, "options": options}, "last.pt")
        second = start(2, **settings)
        install(second.rank, "safe-globals")
        restart_args.extra_arguments(second.rank)
        parse((option, {}))

    return restart


@pytest.mark.parametrize("arguments", [[], ["--from={checkpoint}"]])
def test_a_namespace_is_allowed_only_in_the_jobs_own_checkpoint(restart, capfd, arguments):
    restart(OPTIONS, restart_args=arguments)
    assert torch.load("last.pt")["options"] == OPTIONS
    assert "allowed argparse.Namespace" in capfd.readouterr().err
    with Path("last.pt").open("rb") as file:
        assert torch.load(file)["options"] == OPTIONS
    with pytest.raises(pickle.UnpicklingError):
        torch.load(shutil.copy("last.pt", "other.pt"))


@pytest.mark.parametrize("settings", [{"resume": "never"}, {"disable_hooks": ["safe-globals"]}])
def test_nothing_is_allowed_if_resuming_or_the_hook_is_off(restart, settings):
    restart(OPTIONS, **settings)
    with pytest.raises(pickle.UnpicklingError):
        torch.load("last.pt")


def test_the_scripts_own_permission_stays(restart, capfd):
    restart(OPTIONS)
    with torch.serialization.safe_globals([argparse.Namespace]):
        torch.load("last.pt")
        assert argparse.Namespace in torch.serialization.get_safe_globals()
    assert "allowed argparse" not in capfd.readouterr().err


@pytest.mark.parametrize(("is_export", "code"), [(False, ErrorCode.CLASS_REFUSED), (True, ErrorCode.OPTION_REFUSED)])
def test_another_class_is_named_and_ends_the_job_unless_the_save_is_an_export(restart, is_export, code):
    restart(argparse.Namespace(rate=Fraction(1, 10)), is_export=is_export)
    with pytest.raises(pickle.UnpicklingError) as raised:
        torch.load("last.pt")
    assert argparse.Namespace not in torch.serialization.get_safe_globals()
    refusal = hooks.refusal(raised.value)
    assert refusal.code is code
    assert "fractions.Fraction" in str(refusal)


def test_a_script_that_finds_its_checkpoint_by_itself_may_load_a_namespace(restart):
    restart(OPTIONS, option="--output")
    assert torch.load("last.pt")["options"] == OPTIONS


def test_such_a_script_is_not_started_again_after_a_refused_class(restart):
    restart(Fraction(1, 10), option="--output")
    with pytest.raises(pickle.UnpicklingError) as raised:
        torch.load("last.pt")
    assert hooks.refusal(raised.value).code is ErrorCode.CLASS_REFUSED


@pytest.mark.filterwarnings("ignore:Environment variable")
def test_nothing_is_said_if_the_user_has_turned_the_check_off(restart, capfd, monkeypatch):
    monkeypatch.setenv("TORCH_FORCE_NO_WEIGHTS_ONLY_LOAD", "1")
    restart(OPTIONS)
    assert torch.load("last.pt")["options"] == OPTIONS
    assert "allowed argparse" not in capfd.readouterr().err


VALUES = {
    "scalars": [
        np.float64(0.1),
        np.float32(0.5),
        np.float16(1),
        np.int64(3),
        np.uint8(1),
        np.bool_(1),
        np.complex64(1),
    ],
    "arrays": [np.arange(6).reshape(2, 3), np.linspace(0, 1, 3), np.zeros(0)],
    "dtype": np.dtype("float32"),
    "generator": np.random.RandomState(0).get_state(),
    "options": SimpleNamespace(output=Path("out/a"), data=PurePosixPath("/data"), inner=OPTIONS),
}


@pytest.mark.parametrize("name", VALUES)
def test_plain_values_load_as_they_were_saved_and_only_for_that_load(restart, name):
    before = set(torch.serialization.get_safe_globals())
    restart(VALUES[name])
    assert repr(torch.load("last.pt")["options"]) == repr(VALUES[name])
    assert set(torch.serialization.get_safe_globals()) == before


def test_numpy_1s_names_load_too(restart):
    restart(np.float64(0.25))
    with zipfile.ZipFile("last.pt") as archive:
        records = {name: archive.read(name) for name in archive.namelist()}
    with hooks.current().paused(), zipfile.ZipFile("last.pt", "w") as archive:
        for name, content in records.items():
            archive.writestr(name, content.replace(b"numpy._core.", b"numpy.core."))
    assert "numpy.core.multiarray.scalar" in torch.serialization.get_unsafe_globals_in_checkpoint("last.pt")
    assert torch.load("last.pt")["options"] == 0.25


def test_an_array_of_objects_stays_refused_and_is_named(restart):
    restart(np.array([1, None], dtype=object))
    with pytest.raises(pickle.UnpicklingError) as raised:
        torch.load("last.pt")
    assert "refuses numpy.dtypes.ObjectDType" in str(hooks.refusal(raised.value))
