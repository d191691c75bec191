"""Gives the script the disk space that zrun holds, when one of the script's writes has failed for lack of it.

Free space cannot be checked beforehand, because file systems do not show their quotas.
"""

import gc
import re
from collections.abc import Callable
from typing import Final, TypeVar

from zrun.worker.guard import Guard
from zrun.worker.rank.context import current_rank

_T = TypeVar("_T")
_FULL: Final = re.compile(
    r"\[errno (28|122)\]|no space left|disk quota"
    r"|unexpected pos \d+ vs|pytorchstreamwriter failed writing|iostream error|\d+ requested and \d+ written",
    re.IGNORECASE,
)
"""ENOSPC and EDQUOT, also as torch and NumPy report them."""
_SHARED_MEMORY: Final = re.compile(r"</torch_|shared memory", re.IGNORECASE)

holders: list[Callable[[], None]] = []
"""Each frees the disk space that it holds, and takes none again."""


def make_room(error: BaseException | None) -> bool:
    """If the script's `error` comes from a full disk, free what zrun holds. Return whether that may have helped."""
    rank = current_rank()
    if error is not None and holders and not rank.child:
        with Guard("freeing of disk space", rank.warn):
            if _is_full(error):
                for free in holders:
                    free()
                return True
    return False


def _is_full(error: BaseException) -> bool:
    chain = [error]
    while (earlier := chain[-1].__cause__ or chain[-1].__context__) is not None and earlier not in chain:
        chain.append(earlier)
    return any(_FULL.search(text) and not _SHARED_MEMORY.search(text) for text in map(str, chain))


def retrying(write: Callable[[], _T]) -> _T:
    """Call `write`, and once more if it has run out of space. It must overwrite its file, and use no collective."""
    try:
        return write()
    except Exception as error:
        if not make_room(error):
            raise
    gc.collect()  # a writer that the traceback has kept open would flush into the new file
    return write()
