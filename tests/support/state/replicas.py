"""Ranks that compare their replicas."""

from concurrent.futures import ThreadPoolExecutor

import torch
from tests.support.state.threads import Threads

from zrun.state.components.replicas import Replicas
from zrun.watch.objects.shards import Replication, Shard


class Ranks:
    def __init__(self, count):
        threads = Threads(count)
        self.diverged = []
        self.replicas = [Replicas(threads.consensus(rank, count), self.diverged.extend) for rank in range(count)]

    def each(self, act):
        with ThreadPoolExecutor(len(self.replicas)) as pool:
            return list(pool.map(act, range(len(self.replicas)), self.replicas))

    def compare(self, values, name="weight", copies=Replication.EQUAL, offsets=(0, 0, 0, 0)):
        def act(rank, replicas):
            shard = Shard(name, (4,), (offsets[rank],), torch.full((2,), float(values[rank])), copies)
            return replicas.compare([shard], {"weight"})

        return self.each(act)
