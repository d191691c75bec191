"""What the ranks do in the script's cleanup, which decides when they may be killed.

A rank is in a *block* while its exception passes through a `finally`, an `except` that raises again, or the end of a
`with` statement. Blocks on different nodes may save together. So each agent reports the status of its own ranks, and
the coordinator sends back that of the whole job. agent/decisions/exits/blocks.py decides with both.
"""

from typing import Final

import msgspec


class BlockStatus(msgspec.Struct, frozen=True, omit_defaults=True):
    """The ranks of a node or of a job. Journals store it."""

    in_block: bool = False
    """A rank is in a block."""
    all_in_blocks: bool = False
    """Every rank is."""
    proceeds: bool = False
    """A rank is in a block, and is not waiting for other ranks."""
    works: bool = False
    """A rank is in a block, and has shown work lately. With `Ending.spares_work`, it need not be in a block."""
    saves: bool = False
    """A rank's save is writing, or is blocked in a file system. That rank need not be in a block."""
    exits: bool = False
    """A rank that has raised is about to exit, at which its peers may raise too."""


NO_BLOCKS: Final = BlockStatus()
