"""Agreement among ranks: its results, its traffic, and its sockets."""

import json
import os
import sys
import time
from pathlib import Path

import pytest
from tests.forking import starts
from tests.state.threads import Wires

from zrun.watch.rank.consensus import Consensus, disconnect

ROOT = Path(__file__).parents[3]


@pytest.mark.parametrize("world", [1, 2, 6, 23])
def test_every_exchange_gives_what_a_list_of_all_values_would(world):
    values = [{"text": "a\tb\n\u2028" * (rank % 3), "number": [1, 1.0][rank > 9]} for rank in range(world)]

    def act(ranks):
        rank = ranks.rank
        assert json.dumps(ranks.gather(values[rank])) == json.dumps(values)
        assert ranks.gather_on_rank_zero(values[rank]) == ([None] * world if rank else values)
        assert ranks.gather_distinct(rank // 2 % 3) == [(0, 0), (1, 2), (2, 4)][: (world + 1) // 2]
        assert ranks.scatter([] if rank else values) == values[rank]
        assert ranks.gather_integers(rank << 55) == [one << 55 for one in range(world)]
        assert ranks.all_reduce_max([rank, -rank, rank == 1]) == [world - 1, 0, world > 1]
        assert ranks.broadcast_from_rank_zero(rank + 7) == 7
        assert ranks.gather_errors(None) == {}
        assert ranks.gather_errors("odd" if rank % 2 else None) == dict.fromkeys(range(1, world, 2), "odd")

    Wires().run(world, act)


def test_equal_values_travel_once():
    wires, value = Wires(), "x" * 10_000
    wires.run(40, lambda ranks: (ranks.gather(value), ranks.scatter([value] * 40)))
    assert wires.received[39] < 2.1 * len(value)
    assert wires.received[0] < 4.1 * len(value)


def test_ranks_that_make_different_calls_get_an_error_and_no_value():
    wires = Wires()
    wires.between(0, 1).put(b"numbers 1:")
    with pytest.raises(RuntimeError, match="ranks 1 and 0 made different calls"):
        wires.consensus(1, 2).all_reduce_max([1])


def test_real_ranks_need_few_sockets_and_no_group_and_all_learn_of_a_failure(tmp_path):
    done = starts.run([sys.executable, "-m", "tests.watch.rank.test_consensus", str(tmp_path)], cwd=ROOT)
    assert done.returncode == 0, done.stderr + "".join(path.read_text() for path in tmp_path.glob("*/*.out"))
    found = [json.loads((tmp_path / f"{rank}.json").read_text()) for rank in range(6)]
    # A listener, and a connection to each neighbour: 0 has 1, 3 and 5 below it, and each of those the next rank.
    assert [one["sockets"] for one in found] == [4, 3, 2, 3, 2, 3]
    assert all(one["groups"] == 1 and "by peer" in one["error"] for one in found)


def sockets():
    return sum(path.exists() and str(path.readlink()).startswith("socket:") for path in Path("/proc/self/fd").iterdir())


def await_files(folder, pattern, count):
    while len(list(folder.glob(pattern))) < count:
        time.sleep(0.02)


def real_rank(rank, folder):
    """Rank 6 dies. The others stay until all have noticed, so none learns of it from a neighbour's exit."""
    import torch.distributed as dist

    before = sockets()
    channels = [Consensus(rank, 7, background=bool(number)) for number in range(3)]
    for ranks in channels:
        assert ranks.gather("x" * 250 * rank) == ["x" * 250 * one for one in range(7)]
    found = {"sockets": sockets() - before, "groups": len(dist.distributed_c10d._world.pg_names)}
    (folder / f"{rank}.counted").touch()
    await_files(folder, "*.counted", 7)
    if rank < 6:
        with pytest.raises(RuntimeError) as caught:
            channels[0].gather_integers(0)
        with pytest.raises(RuntimeError, match="by peer"):
            channels[1].gather_integers(0)
        (folder / f"{rank}.json").write_text(json.dumps(found | {"error": str(caught.value)}))
        await_files(folder, "*.json", 6)
    os._exit(0)


def unreachable_rank(rank):
    if rank == 3:
        os.environ["GLOO_SOCKET_IFNAME"] = "no-such-interface"
    with pytest.raises(RuntimeError, match="no-such-interface" if rank == 3 else "by peer"):
        Consensus(rank, 6)


def leaving_rank(rank):
    import torch.distributed as dist

    ranks, (until_exit, held) = Consensus(rank, 3), os.pipe()
    if not os.fork():  # like a DataLoader worker, it inherits the sockets
        os.close(held)
        os.read(until_exit, 1)
        os._exit(0)
    dist.barrier()
    if rank == 2:
        disconnect()
    with pytest.raises(RuntimeError, match="by peer"):
        ranks.gather_integers(0)


if __name__ == "__main__":
    from tests.state.forked import fork_ranks

    home = Path(sys.argv[1])
    statuses = fork_ranks(7, home / "death", lambda rank: real_rank(rank, home))
    statuses += fork_ranks(6, home / "unreachable", unreachable_rank) + fork_ranks(3, home / "leaving", leaving_rank)
    sys.exit(any(statuses))
