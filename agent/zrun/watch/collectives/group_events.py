"""Reports this rank's process groups and their timeouts to the agent.

Unused groups are included, because a deadlock across groups can occur in the very first collective.
"""

import os
import sys
import time
from typing import Final

from zrun.core.hooks.patches import Patches
from zrun.core.ipc.events import RankEventKind
from zrun.watch.collectives.group_codes import codes_of
from zrun.watch.collectives.group_timeouts import GroupTimeouts
from zrun.watch.process.outside_ranks import OutsideRanks
from zrun.watch.rank.context import RankContext

_RECHECK_S: Final = 2.0
"""How often the groups are checked while their number is unchanged. A script can replace one, or change its timeout."""


def install(patches: Patches, rank: RankContext) -> None:
    groups = GroupReporter(rank)
    groups.timeouts.install(patches)
    rank.pollers.append(groups.poll)


class GroupReporter:
    """A poller that reports new groups and changed timeouts."""

    def __init__(self, rank: RankContext) -> None:
        self._rank = rank
        self.timeouts = rank.part(GroupTimeouts)
        self._reported: dict[str, tuple[float, float]] = {}
        """By group name: its actual timeout, and the one that it would have under torchrun."""
        self._group_count = 0
        self._checked_at = 0.0

    def poll(self, _at_boundary: bool) -> None:
        module = sys.modules.get("torch.distributed.distributed_c10d")
        names = module._world.pg_names if module is not None else {}  # noqa: SLF001 - torch has no public list
        now = time.monotonic()
        if len(names) == self._group_count and now - self._checked_at < _RECHECK_S:
            return

        groups = names.copy()  # the script may create another one meanwhile
        for group, name in groups.items():
            timeouts = self.timeouts.of(group)
            if self._reported.get(name) != timeouts:
                self._reported[name] = timeouts
                actual_s, under_torchrun_s = timeouts
                if group.size() > self._rank.world_size:
                    self._rank.part(OutsideRanks).watch(os.getpid())
                has_all_ranks = group.size() == self._rank.world_size
                for code in set(codes_of(group)):
                    self._rank.note(
                        RankEventKind.GROUP,
                        code=code,
                        name=name,
                        whole=has_all_ranks,
                        timeout_s=actual_s,
                        limit_s=under_torchrun_s,
                        libraries=self.timeouts.creating_packages.get(name, []),
                    )

        self._group_count = len(groups)
        self._checked_at = now
