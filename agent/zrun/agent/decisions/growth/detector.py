"""Collects samples of a job's memory, files and /dev/shm, to warn of a leak, and to name it after a failure."""

from zrun.agent.decisions.growth.blame import growth_to_blame
from zrun.agent.decisions.growth.history import LimitHistory
from zrun.agent.decisions.growth.samples import Holder, Sample
from zrun.agent.decisions.growth.warning import growth_to_warn_of
from zrun.core.diagnosis.growth import Growth, Resource


class GrowthDetector:
    """Watches one attempt on one node.

    The histories start over at the first step, so that loading the model and the data is no part of a trend.
    """

    def __init__(self, node: str) -> None:
        self._node = node
        self._histories: dict[tuple[Resource, Holder | None], LimitHistory] = {}
        """The history of each limit, such as a rank's open files. The Holder is None for a limit of the whole node."""
        self._pids: dict[Holder, int] = {}
        self._has_stepped = False
        self._warned: set[Resource] = set()

    def add(self, sample: Sample) -> None:
        if sample.step and not self._has_stepped:
            self._has_stepped = True
            self._histories.clear()
        self._pids.update(sample.pids)
        for reading in sample.readings:
            key = (reading.resource, reading.holder)
            history = self._histories.setdefault(key, LimitHistory(reading, self._node, self._pids))
            history.add(sample, reading)

    def take_warnings(self, total_steps: int, ends_in_s: float) -> list[Growth]:
        """Return the growth that will reach its limit before the job ends, once for each resource.

        `total_steps` is 0 if the job's length is unknown, which counts as endless. `ends_in_s` is the time limit.
        """
        warnings = []
        for (resource, _), history in self._histories.items():
            if resource not in self._warned and (growth := growth_to_warn_of(history, total_steps, ends_in_s)):
                self._warned.add(resource)
                warnings.append(growth)
        return warnings

    def suspects(self, rank: int, now: float, *, in_step: bool) -> list[Growth]:
        """Return the growth that can have made this rank fail just now, the nearest to its limit first."""
        relevant = [
            history for (_, holder), history in self._histories.items() if holder is None or holder.rank == rank
        ]
        suspects = [growth for history in relevant if (growth := growth_to_blame(history, now, in_step=in_step))]
        return sorted(suspects, key=lambda growth: growth.room / growth.limit)
