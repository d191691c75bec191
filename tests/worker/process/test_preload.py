"""Which of a job's modules standbys may preload."""

import importlib
import sys

from zrun.worker.process.preload import list_installed_modules


def test_packages_in_the_user_site_are_preloaded_and_the_scripts_own_modules_are_not(tmp_path, monkeypatch):
    monkeypatch.setattr("site.getusersitepackages", lambda: str(tmp_path / "user_installed"))
    for name in ("user_installed", "beside_the_script"):
        (tmp_path / name).mkdir()
        (tmp_path / name / f"{name}.py").touch()
        monkeypatch.syspath_prepend(tmp_path / name)
        importlib.import_module(name)
        monkeypatch.setitem(sys.modules, name, sys.modules.pop(name))  # removed again after the test
    found = {*list_installed_modules()}
    assert {"user_installed", "pytest"} <= found
    assert "beside_the_script" not in found
