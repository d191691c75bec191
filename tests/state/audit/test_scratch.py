"""Which attributes are overwritten before every use."""

import pytest

from zrun.state.audit.scratch import is_scratch


class Kernel:
    """Each attribute's name says whether it is scratch or state."""

    def step(self, rate, fast, other):
        for index in range(2):
            self.scratch_filled.fill_(rate)
            self.scratch_items[index].copy_(rate)
            print(self.scratch_filled, self.scratch_items[index], self.state_other_item[0])
            self.state_other_item[1].zero_()
            self.state_after_loop.zero_()
        print(self.state_after_loop)
        if self.scratch_lazy is None or self.scratch_lazy.shape != rate.shape:
            self.scratch_lazy = rate.clone()
        self.scratch_lazy[:] = rate
        self._prepare(rate, fast)
        if fast:
            self.scratch_branches.zero_()
            self.state_sometimes.fill_(rate)
        else:
            max(rate, out=self.scratch_branches)
        alias = self.scratch_alias
        alias.data.normal_()
        self.state_average.copy_(self.state_average * 0.9 + rate)
        print(self.state_read_first)
        self.state_read_first.fill_(rate)
        self.state_added += rate
        self.state_only_written.fill_(rate)
        self.state_shared.fill_(rate)
        self.state_two_methods.fill_(rate)
        print(self.scratch_lazy, self.scratch_branches, alias, self.state_sometimes, self.state_average)
        print(self.state_shared, other.state_shared, self.state_two_methods, self.state_early_return)
        self._launch()

    def _prepare(self, rate, fast):
        self.scratch_helpers.fill_(rate)
        if fast:
            return
        self.state_early_return.fill_(rate)

    def _launch(self):
        print(self.scratch_helpers)

    def forward(self):
        return self.state_two_methods


NAMES = {name for method in (Kernel.step, Kernel._prepare) for name in method.__code__.co_names}


@pytest.mark.parametrize("name", sorted(name for name in NAMES if name.startswith(("scratch_", "state_"))))
def test_scratch_is_told_from_state(name):
    assert is_scratch(Kernel, name, tensor=True) == name.startswith("scratch_")


class Embedder:
    """Its attributes are no tensors."""

    def forward(self, x):
        self.scratch_function = self.embed
        self.scratch_size = len(x)
        self.scratch_table = {}
        self.scratch_table["x"] = x
        is_first = self.state_mark is None
        self.state_mark = x
        if self.scratch_size is not None:
            self.state_count = self.state_count + 1
        return self.scratch_function(self.scratch_table, self.scratch_size), is_first, self.state_mark, self.state_count


@pytest.mark.parametrize("name", [name for name in Embedder.forward.__code__.co_names if "_" in name])
def test_any_value_that_is_written_before_it_is_read_is_scratch(name):
    assert is_scratch(Embedder, name, tensor=False) == name.startswith("scratch_")


def test_a_class_without_source_has_no_scratch():
    scope = {"__name__": __name__}
    exec("class Typed:\n def step(self):\n  self.x.zero_()\n  print(self.x)", scope)
    assert not is_scratch(scope["Typed"], "x", tensor=True)
