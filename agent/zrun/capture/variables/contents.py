"""Decides how the bytes of the script's tensors, arrays, texts and large containers are saved.

zrun walks over the script's variables, and describes each object by a *node* of a graph. An attempt's first walk, the
*baseline*, saves nothing and only records the values. Large data that still equals its baseline, such as a dataset, is
saved as a mere digest: the restarted script creates that data again, and the digest verifies it.
"""

from typing import Any, Final, NamedTuple
from zlib import crc32

import torch

from zrun.capture.refusal import refuse_value
from zrun.capture.variables import bulk, graph
from zrun.capture.variables.graph import Graph
from zrun.capture.variables.history import History
from zrun.capture.variables.views.view import Kind, View
from zrun.restart.models.byte_view import view_of
from zrun.state.data.walker import CONTAINERS, Found
from zrun.watch.objects import digests

_INLINE_BYTES: Final = 256
_MAX_TENSORS: Final = 16_384
_MAX_WALK_COST: Final = 4_000_000
"""The largest container that training may change, measured roughly in scalars."""


class _Block(NamedTuple):
    """The addresses of a node's memory on the host."""

    start: int
    end: int
    node: int


class Contents:
    """Gives the nodes of one walk their content. An `entry` is a value with its path, such as `main.history[loss]`."""

    def __init__(self, history: History, saved: Graph) -> None:
        self.is_in_loop_variables = False
        """The walk sets this once it comes to the values that only the training loop's own variables lead to.

        A restart's set-up may not create such a value, so a digest cannot stand in for it.
        """
        self._history = history
        self._graph = saved
        self._memory: list[_Block] = []

    def digest_if_unchanged(self, entry: Found) -> str | None:
        """Return the digest of a large text or container that need not be saved, and None for any other value."""
        value = entry.value
        is_text = type(value) in {str, bytes}
        may_have_digest = is_text or (issubclass(type(value), CONTAINERS) and bulk.is_large(value))
        if not may_have_digest:
            return None
        try:
            digest = self._digest(entry.path, value)
        except bulk.NotDataError:
            digest = None  # it holds more than plain data, so it has no digest and must be saved
        if digest is None and bulk.estimate_walk_cost(value) > _MAX_WALK_COST:
            raise refuse_value(entry.path, "is too large to save, and training may change it")
        return digest

    def _digest(self, path: str, value: Any) -> str | None:
        """Return the digest of a large value that equals its baseline, or None if the value must be saved."""
        baseline_digests = self._history.large_value_digests
        if self._history.has_baseline:
            return None if self.is_in_loop_variables else baseline_digests.if_unchanged(path, value)

        # This walk is the baseline. Its graph is never stored, so an empty digest will do.
        if not self.is_in_loop_variables:
            baseline_digests.begin(path, value)
        return ""

    def content_of(self, entry: Found, view: View, index: int) -> Any:
        """Return what is stored as the content of the node `index`.

        For a value with memory of its own, `view.data` is that memory as a tensor of bytes. It is stored as one of:

            {"digest": ...}             large, and unchanged since the baseline
            {"hex": "0000803f"}         tiny, and on the host: the bytes themselves
            {"tensor": "1a2b3c4d-512"}  any other: the name under which the graph's tensors have it
        """
        if view.kind is Kind.TEXT:
            return entry.value.hex() if isinstance(entry.value, bytes) else str(entry.value)
        if view.kind is Kind.TABLE:
            return self._digest_table(entry)
        if view.data is None:
            return view.content

        data = view.data
        if data.is_cpu and data.numel():
            start = data.data_ptr()
            self._memory.append(_Block(start, start + data.numel(), index))

        # A gradient is always saved, without any comparison with the baseline.
        is_gradient = ".grad." in entry.path
        may_be_omitted = data.numel() > bulk.LARGE_BYTES and not is_gradient
        if may_be_omitted and (digest := self._digest(entry.path, data)) is not None:
            return {"digest": digest}
        if data.is_cpu and not (may_be_omitted or is_gradient):
            # Small data is saved in any case, but the history tracks whether training has changed it.
            self._history.note(entry.path + graph.CONTENT, digests.checksum(data))
        if data.is_cpu and data.numel() <= _INLINE_BYTES:
            return {"hex": view_of(data).hex()}
        return {"tensor": self._keep(entry.path, data)}

    def _digest_table(self, entry: Found) -> str:
        """Return the digest of a value such as a DataFrame. zrun cannot restore one, so training must not change it."""
        try:
            digest = bulk.digest(bulk.rows_of(entry.value))
        except bulk.NotDataError:
            raise refuse_value(entry.path, "holds objects that keep their state in native code") from None
        if not self.is_in_loop_variables and self._history.has_changed(f"{entry.path} (rows)", digest):
            raise refuse_value(entry.path, f"is a {type(entry.value).__name__} that training changes")
        return digest

    def _keep(self, path: str, data: torch.Tensor) -> str:
        """Add memory to the graph's tensors, and return its name there.

        The name follows from the path and the size, so that equal tensors of several ranks are stored once.
        """
        tensors = self._graph.tensors
        if len(tensors) >= _MAX_TENSORS:
            raise refuse_value(path, "is one of too many tensors to save")
        name = f"{crc32(path.encode(errors='replace')):08x}-{data.numel()}"
        while name in tensors:  # two paths may have the same CRC
            name += "+"
        tensors[name] = data
        return name

    def link_memory(self) -> None:
        """Record which nodes have their memory inside that of another.

        An array and a tensor may use the same memory without referring to each other. The array then owns it.
        """
        nodes = self._graph.nodes
        # This order puts an owner before the blocks inside it: by start, the larger first, and an array first.
        blocks = sorted(
            self._memory, key=lambda block: (block.start, -block.end, nodes[block.node]["kind"] == Kind.STORAGE)
        )
        owner = _Block(0, 0, 0)
        for block in blocks:
            if block.start < owner.end:
                nodes[block.node]["within"] = [owner.node, block.start - owner.start]
            else:
                owner = block
