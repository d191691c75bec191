"""Remembers, for one resume, which saved attributes are markers that must not be restored.

A *marker* is a flag such as `self.hooks_registered`. The hooks were lost with the old process, so restoring it would
keep the script from registering them again. markers.py recognizes such flags in the source of their owner's methods.
"""

import inspect
from collections.abc import Callable, Mapping
from typing import Any

from zrun.state.attributes.attributes import Attributes
from zrun.state.attributes.effects import Effects
from zrun.state.attributes.markers import Verdict, judge_marker
from zrun.state.attributes.method_source import MethodSource
from zrun.state.attributes.records import are_equal, split_path
from zrun.state.data.object_access import attributes_of
from zrun.watch.objects.digests import SCALARS

IsSaved = Callable[[Any, str], bool]
"""Tells whether the checkpoint has a value for an attribute, given its owner and its name."""


class MarkerVerdicts:
    """Judges each attribute once, because the verdict depends on its live value, which the first restore overwrites."""

    def __init__(self, finder: Attributes, source: MethodSource) -> None:
        self._finder = finder
        self._source = source
        self._verdicts: dict[str, Verdict] = {}
        self._verdicts_by_class: dict[tuple[type, str], Verdict] = {}

    def is_unsure(self, path: str) -> bool:
        return self._verdicts.get(path) is Verdict.UNSURE

    def judge(self, path: str, owner: Any, record: Mapping[str, Any], is_saved: IsSaved) -> Verdict:
        """Return whether the attribute is ordinary STATE, a marker of the old PROCESS, or zrun is UNSURE."""
        if path not in self._verdicts:
            key = split_path(path)[1]
            saved = record.get("tensors")  # this key holds any ordinary value, even a flag
            live = attributes_of(owner).get(key, inspect.getattr_static(type(owner), key, None))
            may_be_marker = "tensors" in record and (type(saved) in SCALARS or isinstance(saved, set))
            # Only a scalar or a set can be a marker. Even so, there is nothing to decide if the script's own load hook
            # sets the attribute, or if it has the saved value already.
            is_candidate = may_be_marker and key not in self._finder.load_hook_names and not are_equal(live, saved)
            self._verdicts[path] = self._judge_source(owner, key, is_saved) if is_candidate else Verdict.STATE
        return self._verdicts[path]

    def _judge_source(self, owner: Any, key: str, is_saved: IsSaved) -> Verdict:
        """Judge a possible marker from the source of the owner's methods, once for all instances of its class."""
        if (type(owner), key) not in self._verdicts_by_class:
            try:
                verdict = judge_marker(owner, key, self._source, Effects(self._finder, self._source, is_saved))
            except Exception:  # odd source must not cost the whole state
                verdict = Verdict.UNSURE
            self._verdicts_by_class[type(owner), key] = verdict
        return self._verdicts_by_class[type(owner), key]
