"""A standby's index finds the same copies of a function as a search of all modules."""

import sys
from types import ModuleType

import pytest

from zrun.core.hooks import imported_copies


def original():
    pass


@pytest.fixture
def load(monkeypatch):
    def load(name, **attributes):
        module = ModuleType(name)
        vars(module).update(attributes)
        monkeypatch.setitem(sys.modules, name, module)
        return module

    yield load
    imported_copies.drop_index()


@pytest.mark.parametrize("name", ["save", "no_target_has_this_name"])
def test_the_index_finds_earlier_and_later_modules_that_still_have_the_function(load, monkeypatch, name):
    earlier = load("earlier", **{name: original})
    changed = load("changed", **{name: original})
    load("removed", **{name: original})
    load("unrelated", **{name: print})
    monkeypatch.setitem(sys.modules, "blocked", None)

    imported_copies.make_index()
    later = load("later", **{name: original})
    setattr(changed, name, print)
    monkeypatch.delitem(sys.modules, "removed")

    assert imported_copies.find(name, original) == [earlier, later]


def test_a_module_without_the_name_is_not_searched_until_the_index_is_dropped(load):
    module = load("library")
    imported_copies.make_index()
    module.save = original
    assert imported_copies.find("save", original) == []

    imported_copies.drop_index()
    assert imported_copies.find("save", original) == [module]
