"""Reads the settings of a DataLoader's dataset and samplers that decide what a pass over it gives.

A resume begins the interrupted pass again, and must get the same batches. That takes two things:

- The *premises*, such as a sampler's weights, have not changed since the pass began (`premises_of`).
- A stream's integers, such as its count of epochs, are set back to what they were before the pass
  (`stream_integers_of`, then `restore_stream_integers`).
"""

from collections.abc import Iterator
from types import ModuleType
from typing import Any, Final

from torch.utils.data import IterableDataset

from zrun.state.audit.exemptions import Exemptions
from zrun.state.data.object_access import dict_of, set_attribute
from zrun.state.data.walker import Walker
from zrun.watch.objects import digests
from zrun.watch.objects.proxies import is_dead_proxy

_SETTINGS_DEPTH: Final = 3


def premises_of(loader: Any) -> dict[str, Any]:
    """Return the values that must not change during a pass, because a resume would begin it again with the new ones.

    They are the samplers' contents and, if workers have copied the dataset, its settings. Each key describes its value
    for the user: if that changes, zrun refuses the loop with "training changes KEY".
    """
    name = type(loader.dataset).__name__
    description = f"the sampler of {name}, which has drawn this epoch's order already"
    premises: dict[str, Any] = {description: _contents_of_sampler(loader)}
    if loader.num_workers:
        exemptions = Exemptions()  # the attributes that the user has listed in `checkpoint.transient`
        for path, value in _settings_of(loader.dataset, name):
            if not exemptions.covers(path):
                description = f"{path} during an epoch, while the loader's workers have old copies"
                premises[description] = repr(value)
    return premises


def _contents_of_sampler(loader: Any) -> list[Any]:
    """Return fingerprints of the weights and lists in a loader's samplers."""
    samplers = _samplers_of(loader)
    values = (member for sampler in samplers for member in dict_of(sampler).values() if member is not loader.dataset)
    walker = Walker()
    return [
        walker.fingerprint(member, nesting=1)
        for member in values
        if type(member) is list or digests.is_array(member) or (digests.is_dense(member) and member.is_cpu)
    ]


def _samplers_of(loader: Any) -> list[Any]:
    """Return the loader's samplers, followed by those that they wrap, at any depth.

    None stands for an absent sampler. It stays in the list, because old saves are matched to that by position.
    """
    samplers = [loader.sampler, loader.batch_sampler]
    unvisited = list(samplers)
    while unvisited:
        attributes = dict_of(unvisited.pop(0))
        wrapped = [attributes.get("sampler"), attributes.get("batch_sampler")]
        new_samplers = [sampler for sampler in wrapped if all(sampler is not known for known in samplers)]
        samplers += new_samplers
        unvisited += new_samplers
    return samplers


def _settings_of(owner: Any, path: str, depth: int = _SETTINGS_DEPTH) -> Iterator[tuple[str, Any]]:
    """Yield the public numbers and strings of an object and of those it holds, such as ("Images.crop.size", 224).

    A change of a private attribute, or of one below `depth`, goes unnoticed.
    """
    for name, value in list(dict_of(owner).items()):
        if name.startswith("_") or is_dead_proxy(value) or isinstance(value, (type, ModuleType)):
            continue
        if type(value) in digests.SCALARS:
            yield f"{path}.{name}", value
        elif depth > 1:
            yield from _settings_of(value, f"{path}.{name}", depth - 1)


def stream_integers_of(loader: Any) -> list[dict[str, int]]:
    """Return the integers of a loader's stream. Many streams count their epochs in `__iter__`, and shuffle by that.

    For example, a stream gives `[{"epoch": 2}]`, and any other dataset `[]`. Saves store this list.
    """
    if not isinstance(loader.dataset, IterableDataset):
        return []
    return [{name: value for name, value in dict_of(loader.dataset).items() if type(value) is int}]


def restore_stream_integers(loader: Any, saved_integers: list[dict[str, int]]) -> None:
    """Give a loader's stream the integers that it had before the saved pass began.

    Without a stream, `saved_integers` is empty. Only in a save of 0.4.0 or earlier does it have the samplers'.
    """
    sources = [loader.dataset] if isinstance(loader.dataset, IterableDataset) else _samplers_of(loader)
    for source, saved in zip(sources, saved_integers, strict=False):
        for name in saved.keys() & dict_of(source).keys():
            set_attribute(source, name, saved[name])
