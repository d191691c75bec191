"""Shows what snapshots, saves and restores cost one rank as the job grows, for Llama 70B under FSDP2 with AdamW.

    python -m benchmarks.many_ranks [WORLD_SIZE ...]

The model has its real tensors and numbers of rows, but only a column or two, so the cost is that of the metadata. Each
rank is a node, and has a value of its own in `run.state`. No network time is counted.

A dozen ranks run zrun's Checkpointer in threads, and every other rank sends what one of them sends, with its own
offsets and file names. The messages to an ordinary rank are recorded. That rank then runs alone on the recording, to
measure its CPU time (the least of three runs) and its peak memory (Python's allocations).

Rank 0's plan and commit are CPU time too.
"""

import argparse
import gc
import json
import os
import tempfile
import threading
import time
import tracemalloc
from collections import defaultdict, deque
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import ExitStack, contextmanager
from pathlib import Path
from unittest.mock import patch

import torch

from zrun.core.ipc.snapshots import SNAPSHOT_SLOTS, snapshot_file_name
from zrun.formats.checkpoint.manifest import MANIFEST
from zrun.state.checkpointer import Checkpointer
from zrun.state.components.compatibility import Layout
from zrun.state.components.progress import Progress
from zrun.state.node import Node
from zrun.state.snapshot.save import Snapshots
from zrun.state.snapshot.slot import CopyOrigin
from zrun.state.tensors.planner import FEW_WRITERS
from zrun.watch.objects.shards import Replication, Shard
from zrun.watch.rank import consensus, rank_values
from zrun.watch.rank.tree import neighbours

HIDDEN, WIDE, VOCABULARY, LAYERS = 8192, 28672, 128256, 80
LAYER = {f"self_attn.{name}_proj": (rows, 1) for name, rows in zip("qkvo", (HIDDEN, 1024, 1024, HIDDEN), strict=True)}
LAYER |= {"mlp.gate_proj": (WIDE, 1), "mlp.up_proj": (WIDE, 1), "mlp.down_proj": (HIDDEN, 2)}
LAYER |= {"input_layernorm": (HIDDEN,), "post_attention_layernorm": (HIDDEN,)}
SHAPES = {"embed_tokens": (VOCABULARY, 1), "lm_head": (VOCABULARY, 1), "norm": (HIDDEN,)}
SHAPES |= {f"layers.{number}.{name}": shape for number in range(LAYERS) for name, shape in LAYER.items()}
WEIGHTS = {f"model/{name}.weight": shape for name, shape in SHAPES.items()}
ROWS = sorted({shape[0] for shape in SHAPES.values()})
FIRST, LATER, MEMORY, PEER, SAVE, DISK = PHASES = (
    "first snapshot",
    "later snapshot",
    "restore from memory",
    "restore from a peer",
    "save",
    "restore from disk",
)
here = threading.local()


def rows_of(rows, rank, world):
    each = -(-rows // world)
    first = min(rows, rank * each)
    return first, min(each, rows - first)


class State:
    """Stands in for TrainState."""

    def __init__(self, rank, world):
        self.models, self.shards = {}, []
        groups = [{"settings": {"lr": 0.001}, "names": list(WEIGHTS)}]
        self.values = {"model": {"aliases": {}}, "optimizer": {"kind": "AdamW", "groups": groups}}
        for name, shape in WEIGHTS.items():
            first, rows = rows_of(shape[0], rank, world)
            state = {field: f"optimizer/{name}/{field}" for field in ("step", "exp_avg", "exp_avg_sq")}
            self.values[f"optimizer/{name}"] = {field: {"~tensor": key} for field, key in state.items()}
            self.shards.append(Shard.from_whole_tensor(state["step"], torch.tensor(1.0)))
            for key in (name, state["exp_avg"], state["exp_avg_sq"]):
                local = torch.full((rows, *shape[1:]), float(first))
                self.shards.append(Shard(key, shape, (first, 0)[: len(shape)], local, Replication.EQUAL))

    def flatten(self):
        return list(self.shards), dict(self.values)

    def unrestorable_changes(self):
        return []

    def parameters(self):
        return {}

    def layout(self):
        tensors = {name: ["F32", *shape] for name, shape in WEIGHTS.items()}
        return Layout(["model"], {}, tensors, {"optimizer": "AdamW"}, {"optimizer": [list(WEIGHTS)]})

    def load(self, source, _skip=()):
        for shard in self.shards:
            source.start_fill(shard)
        source.finish()

    def resume(self, _source):
        return []

    def overwrite(self):
        for shard in self.shards:
            shard.local.fill_(-1)

    def check(self):
        assert all(shard.local.eq(shard.offsets[0] if shard.shape else 1).all() for shard in self.shards)


class Job:
    """`models`: for each rank, the real rank that it imitates, or itself."""

    def __init__(self, world, folder):
        self.world, self.folder = world, folder
        writers = {number * world // FEW_WRITERS for number in range(FEW_WRITERS)}
        self.ordinary = next(rank for rank in range(world) if rank not in writers and not neighbours(rank, world)[1])
        alike = {}
        self.models = [
            rank
            if rank in writers or rank == self.ordinary
            else alike.setdefault(tuple(rows_of(rows, rank, world)[1] for rows in ROWS), rank)
            for rank in range(world)
        ]
        self.real = sorted(set(self.models))
        self.recorded = {False: [], True: []}
        """The ordinary rank's messages, in the foreground and in the background."""
        self.rank_zero_s = defaultdict(float)
        self.phase = ""
        self._barriers = {background: threading.Barrier(len(self.real)) for background in self.recorded}
        self._sent = {background: {} for background in self.recorded}

    def paths(self, rank):
        return tuple(str(self.folder / snapshot_file_name(rank, kind)) for kind in SNAPSHOT_SLOTS)

    def exchange(self, ranks, background, kind, own, combine, select):
        """Stands in for the tree. Rank 0's clock runs only between exchanges and while it merges."""
        sent, barrier = self._sent[background], self._barriers[background]
        if ranks.rank == 0 and hasattr(here, "since"):
            self.rank_zero_s[self.phase, background] += time.thread_time() - here.since
        sent[ranks.rank] = own
        barrier.wait(600)
        if ranks.rank == 0:
            gathering = kind in ("gather", "distinct", "collect")
            messages = [self._of_all(sent)] if gathering else [sent[rank] for rank in self.real]
            here.since = time.thread_time()
            sent["result"] = combine(messages)
        barrier.wait(600)
        answer = select(sent["result"], range(ranks.rank, ranks.rank + 1))
        if ranks.rank == self.ordinary:
            self.recorded[background].append((kind, answer))
        return answer

    def abort(self):
        for barrier in self._barriers.values():
            barrier.abort()

    def _of_all(self, sent):
        texts = {rank: sent[rank].partition(b"\t")[2] for rank in self.real}
        values = {rank: json.loads(text) for rank, text in texts.items()}
        held = {}
        for rank, model in enumerate(self.models):
            value = self._imitate(values[model], model, rank) if rank != model else None
            text = texts[model] if value is None else json.dumps(value).encode()
            rank_values.extend_runs(held.setdefault(text, []), [rank, rank + 1])
        return rank_values.pack(held)

    def _imitate(self, value, model, rank):
        """What `rank` sends in place of its model's value, or None if that is the same."""
        match value:
            case {"node": _, "slots": slots}:
                return value | {
                    "node": rank,
                    "slots": [[rank, snapshot_file_name(rank, "slot-a"), *one[2:]] for one in slots],
                }
            case {"progress": progress}:
                return {"progress": progress | {"run_state": {"seen": rank}}}
            case [str(name), size, digest, int(), *index] if name.endswith(".safetensors"):
                (unfinished,) = self.folder.glob("checkpoints/*.tmp")
                os.link(unfinished / name, unfinished / f"rank-{rank}.safetensors")
                return [f"rank-{rank}.safetensors", size, digest, rank, *index]
            case [[list(), list()], *_] if all(len(place) == 2 for place in value):
                return [[[at[0] // model * rank, *at[1:]] if local and local[0] else at, local] for at, local in value]
        return None

    def connect(self, rank, world, *, background=False):
        made = consensus.Consensus(rank, world, channel=object())
        made._exchange = lambda kind, own, combine, select=lambda message, _: message: self.exchange(  # noqa: SLF001
            made, background, kind, own, combine, select
        )
        return made

    def replay(self, rank, world, *, background=False):
        return consensus.Consensus(rank, world, background=background, channel=Recording(self.recorded[background]))

    def run(self, rank, measure):
        """One rank's work. The ordinary rank's node is lost for one restore, and rank 0 has its mirror."""
        state, paths = State(rank, self.world), self.paths(rank)
        for path in paths:
            Path(path).write_bytes(b"")
        progress = Progress(1, run_state={"seen": rank})
        here.node, here.files = Node(rank, self.world, range(rank, rank + 1)), {rank: paths}
        made = Checkpointer(
            self.folder / "checkpoints",
            job="j",
            name="j",
            attempt=1,
            rank=rank,
            world_size=self.world,
            seed=0,
            warn=print,
        )
        made.claim(0)
        snapshots = Snapshots({rank: paths}, CopyOrigin("j", 1, rank, self.world, {"seed": 0}), 1, 0)
        for phase in (FIRST, LATER):
            with measure(phase):
                captured = made.capture(state, progress)
                snapshots.take(captured)
                snapshots.wait()

        def restore(phase, tier):
            state.overwrite()
            with measure(phase):
                made.preview("auto")
                found = made.restore(state, "auto", {})
            assert (found.tier, found.progress.run_state) == (tier, {"seen": rank}), found
            state.check()

        restore(MEMORY, "memory")
        here.files = {0: {0: paths, self.ordinary: self.paths(self.ordinary)}, self.ordinary: {}}.get(rank, here.files)
        restore(PEER, "peer")
        with measure(SAVE):
            made.request(state, progress, {}, captured, snapshots.lend_to_checkpoint(1, bool))
            made.wait_for_result()
        here.files = {}
        restore(DISK, "disk")


class Recording:
    def __init__(self, messages):
        self._messages = deque(f"{kind} {number}:".encode() + one for number, (kind, one) in enumerate(messages, 1))

    def send(self, _peer, _message): ...

    def receive(self, _peer):
        return self._messages.popleft()


class Agent:
    """Stands in for the connection to another node's agent."""

    def __init__(self, folder):
        self._folder = folder

    def size(self, name):
        return (self._folder / name).stat().st_size

    def read_into(self, name, view, at):
        with (self._folder / name).open("rb", buffering=0) as file:
            return os.preadv(file.fileno(), [view], at)


def measure_job(world):
    """Return the ordinary rank's seconds and bytes by phase, rank 0's seconds, and the manifest's size."""
    seconds, memory = {}, {}

    @contextmanager
    def together(phase):
        if here.node.number == 0:
            job.phase, here.since = phase, time.thread_time()
        yield

    @contextmanager
    def timed(phase):
        gc.collect()
        started = time.process_time()
        yield
        seconds[phase] = min(seconds.get(phase, float("inf")), time.process_time() - started)

    @contextmanager
    def traced(phase):
        tracemalloc.start()
        yield
        memory[phase] = tracemalloc.get_traced_memory()[1]
        tracemalloc.stop()

    with ExitStack() as stack:
        job = Job(world, Path(stack.enter_context(tempfile.TemporaryDirectory())))
        stack.enter_context(patch("zrun.state.snapshot.search.this_node", lambda _: here.node))
        stack.enter_context(patch("zrun.state.snapshot.search.find_local_files", lambda: here.files))
        stack.enter_context(patch("zrun.state.snapshot.merge.SnapshotFiles._peer", lambda *_: Agent(job.folder)))
        with patch("zrun.state.checkpointer.Consensus", job.connect), ThreadPoolExecutor(len(job.real)) as pool:
            for done in as_completed([pool.submit(job.run, rank, together) for rank in job.real]):
                if done.exception():
                    job.abort()
                done.result()
        unfinished = job.folder / "checkpoints/step-000001.attempt-1.tmp"
        unfinished.mkdir()
        with patch("zrun.state.checkpointer.Consensus", job.replay):
            for measure in (timed, timed, timed, traced):
                job.run(job.ordinary, measure)
                next(unfinished.iterdir()).unlink()
        return seconds, memory, job.rank_zero_s, (job.folder / "checkpoints/step-000001" / MANIFEST).stat().st_size


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("worlds", nargs="*", type=int, default=[64, 512, 4096], metavar="WORLD_SIZE")
    worlds = parser.parse_args().worlds
    if min(worlds) < 32:
        parser.error("a job needs at least 32 ranks to have an ordinary one")
    torch.set_num_threads(1)
    gc.freeze()
    first = None
    for world in worlds:
        seconds, memory, rank_zero_s, size = measure_job(world)
        first = first or (seconds, memory)
        print(f"{world} ranks, an ordinary rank:")
        for phase in PHASES:
            print(
                f"  {phase:20} {seconds[phase]:5.2f} s ({seconds[phase] / first[0][phase]:.2f} x), "
                f"{memory[phase] / 1e6:5.1f} MB ({memory[phase] / first[1][phase]:.2f} x)"
            )
        print(
            f"  rank 0: plan {rank_zero_s[FIRST, False]:.2f} s, after a lost node {rank_zero_s[PEER, False]:.2f} s, "
            f"commit {rank_zero_s[SAVE, True]:.2f} s, manifest {size / 1e6:.1f} MB",
            flush=True,
        )


if __name__ == "__main__":
    main()
