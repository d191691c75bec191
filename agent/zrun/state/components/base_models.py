"""Finds the files that a script's pretrained models were loaded from. Imports no library.

Frozen weights that are still equal to those in such a file need not be stored again.
"""

import sys
from collections.abc import Iterable
from pathlib import Path

from zrun.core.host import procfs
from zrun.restart.models.module import ModuleIndex


def find_model_files(models: Iterable[ModuleIndex]) -> list[str]:
    """Return the safetensors files of what `from_pretrained` has loaded, from a folder or from the Hub's cache.

    These are only candidates: the script may have changed the weights since, or built them from the config alone.
    """
    names = {vars(module).get("name_or_path") for model in models for module in model.modules.values()}
    files: set[Path] = set()
    for name in names:
        if isinstance(name, (str, Path)) and name:
            files.update(_files_of(str(name)))
    return sorted({str(file.resolve()) for file in files})


def is_quantized(model: ModuleIndex) -> bool:
    """Whether `from_pretrained` has quantized weights of this model, or loaded quantized ones."""
    return any(vars(module).get("hf_quantizer") is not None for module in model.modules.values())


def may_be_rewritten(path: str) -> bool:
    """Whether a restarted script may write this file again, with other weights.

    That goes for any file that is newer than this process, except in the Hub's cache, which never changes a file.
    """
    hub_cache = _hub_cache()
    try:
        if hub_cache is not None and Path(path).is_relative_to(Path(hub_cache).resolve()):
            return False
        return Path(path).stat().st_ctime >= procfs.unix_start(procfs.read_start_time())
    except OSError:
        return True


def _hub_cache() -> str | None:
    return getattr(sys.modules.get("huggingface_hub.constants"), "HF_HUB_CACHE", None)


def _files_of(name: str) -> list[Path]:
    hub_cache = _hub_cache()
    try:
        if Path(name).is_dir():
            return list(Path(name).glob("*.safetensors"))
        if hub_cache is not None:
            # The cache keeps "Qwen/Qwen3-8B" in the folder models--Qwen--Qwen3-8B.
            return list(Path(hub_cache, "--".join(["models", *name.split("/")])).glob("snapshots/*/*.safetensors"))
    except OSError:
        pass  # the weights are then stored, like those of any other model
    return []
