"""Marks each of FSDP's collectives with the module that it serves, for the report on ranks that disagree.

If rank 0 gathers `layers.3` while rank 1 gathers `layers.4`, the report should name both. A stack trace comes too late
for that: on a GPU, Python has already run ahead, and gloo aborts the process if the tensors' sizes differ.

So each module gets a number, which the heartbeat records with each collective. The agent is told each name once.
"""

from typing import Any, Final

from zrun.core.hooks.dynamo import Observation
from zrun.core.hooks.patches import Patches
from zrun.core.ipc.events import RankEventKind
from zrun.core.ipc.heartbeat import MAX_MODULES
from zrun.watch.rank.context import RankContext

_ROOT: Final = "(root)"


class _ModuleLabels:
    def __init__(self, rank: RankContext) -> None:
        self._rank = rank
        self._numbers: dict[str, int] = {}

    def mark_call(self, name: str | None) -> Observation:
        """Attribute the collectives of one of FSDP's calls to the module `name`.

        The name is "" for the root module, and None until FSDP's first forward pass.
        """
        heartbeat = self._rank.heartbeat
        if heartbeat is None or name is None:
            return

        # Modules beyond the limit get no number, so a report cannot name them.
        if name not in self._numbers and len(self._numbers) < MAX_MODULES:
            self._numbers[name] = len(self._numbers) + 1
            self._rank.note(RankEventKind.SHARDED_MODULE, index=self._numbers[name], name=name or _ROOT)

        outer_module = heartbeat.sharded_module_number
        heartbeat.sharded_module_number = self._numbers.get(name, 0)  # 0 names no module
        yield  # `patches.observe` runs FSDP's call here
        heartbeat.sharded_module_number = outer_module


def install_fsdp2(patches: Patches, rank: RankContext) -> None:
    labels = rank.part(_ModuleLabels)

    def observer(group: Any, /, *_: Any, **__: Any) -> Observation:
        yield from labels.mark_call(group._module_fqn)  # noqa: SLF001

    patches.observe("FSDPParamGroup.unshard", observer)
    patches.observe("FSDPParamGroup.post_backward", observer)


def install_fsdp1(patches: Patches, rank: RankContext) -> None:
    labels = rank.part(_ModuleLabels)

    def observer(state: Any, handle: Any, *_: Any, **__: Any) -> Observation:
        if handle:  # a module without parameters of its own has none
            yield from labels.mark_call(_name_flat_module(state, handle.flat_param))

    patches.observe("_unshard", observer)
    patches.observe("_reduce_grad", observer)


def _name_flat_module(state: Any, flat_parameter: Any) -> str | None:
    """Return the name of the module that a flat parameter belongs to, or None if it is not known yet.

    FSDP1 keeps only the names of parameters. If the first one is `layers.3.attn.weight` from the root, and
    `attn.weight` within its sharded module, then that module is `layers.3`.
    """
    names_from_root = state._exec_order_data.param_to_fqn  # noqa: SLF001
    originals = flat_parameter._params  # noqa: SLF001 - None without use_orig_params
    names = names_from_root.get(flat_parameter)
    if not names and originals:
        names = names_from_root.get(originals[0])
    if not names:
        return None

    # Only the name from the root is free of activation checkpointing's wrappers.
    local_name = flat_parameter._fqns[0].replace("_checkpoint_wrapped_module.", "")  # noqa: SLF001
    return str(names[0]).removesuffix(local_name).rstrip(".")
