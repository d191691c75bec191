"""What zrun concludes from a script's `lazy import` statements, before and when they run."""

import ast
import os
import sys
import traceback
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from zrun.core import lazy_imports
from zrun.decisions.root_cause.excerpt import excerpt, raised_by_import
from zrun.integrations.hf.namespaces import namespaces_with
from zrun.state.attributes.effects import Effects
from zrun.state.attributes.method_source import MethodSource
from zrun.watch.errors.report import exception_chain
from zrun.watch.rank import script_kinds
from zrun.worker.startup import launcher_variables
from zrun.worker.startup.script_imports import used_names


@pytest.fixture
def run(tmp_path, monkeypatch):
    """`run(text, helper)` runs a script beside the module `lazy_helper`, and returns its globals."""
    monkeypatch.syspath_prepend(tmp_path)
    pending = set(sys.lazy_modules)

    def run(text, helper=""):
        (tmp_path / "lazy_helper.py").write_text(helper)
        (tmp_path / "train.py").write_text(text)
        names = {"__name__": "__main__"}
        exec(compile(text, tmp_path / "train.py", "exec"), names)
        return names

    yield run
    sys.modules.pop("lazy_helper", None)
    sys.lazy_modules.intersection_update(pending)


def test_the_search_of_a_source_finds_them():
    source = "lazy import transformers as hf\nlazy from lightning import Trainer\nhf.Trainer()"
    assert used_names(source) == {"transformers", "transformers.Trainer", "lightning.Trainer"}


def test_the_error_of_the_import_is_the_root_cause(run):
    with pytest.raises(OSError, match="Stale") as caught:
        run("lazy import lazy_helper\nlazy_helper.x\n", "raise OSError(116, 'Stale file handle')\n")
    assert exception_chain(caught.value) == [caught.value]
    text = "".join(traceback.format_exception(caught.value))
    assert "raise OSError" in excerpt(text)[-1]
    assert raised_by_import(text)


def test_a_pending_session_counts_as_imported(run, monkeypatch):
    monkeypatch.delitem(sys.modules, "zrun.state.session.session", raising=False)
    monkeypatch.setattr(script_kinds, "_LOOP_MODULES", ())
    name = "TORCH_NCCL_ASYNC_ERROR_HANDLING"
    monkeypatch.setenv(name, "1")
    monkeypatch.setattr(launcher_variables, "_applied", {name: "1"})
    launcher_variables.install_lazy_session(patches := Mock(), Mock())
    _, before_group = patches.observe.call_args.args

    def observe():
        before_group("nccl")
        return lazy_imports.has_imported_session(), script_kinds._has_imported_loop(), os.environ[name]

    assert observe() == (False, False, "1")
    run("lazy from zrun.worker import Session")
    assert observe() == (True, True, "3")
    assert "zrun.state.session.session" not in sys.modules


def test_a_trainers_hook_gets_the_function_and_not_its_placeholder(run):
    text = "lazy from lazy_helper import skip\nclass Trainer:\n    def train(self): skip()\n"
    (namespace,) = namespaces_with("skip", run(text, "def skip(): ...")["Trainer"]())
    assert namespace.skip is sys.modules["lazy_helper"].skip


def test_a_function_that_is_not_imported_yet_is_not_judged_by_its_name(run):
    names = run("lazy from lazy_helper import update_hooks\ndef on_step(self): update_hooks()\n")
    effects = Effects(Mock(), MethodSource(), Mock())
    effects.add(ast.parse("update_hooks()").body, SimpleNamespace(function=names["on_step"]), object())
    assert (effects.has_unknown_effect, effects.changes_saved_state) == (True, False)
    assert "lazy_helper" not in sys.modules
