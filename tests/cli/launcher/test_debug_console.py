"""The terminal's side of the debugger channel."""

import io

from zrun.cli.launcher.debug_console import DebugConsole
from zrun.core.ipc.debugger import DebugChannel
from zrun.core.run_dir import RunFolder
from zrun.decisions.views.decoding import decode_status


def test_ranks_get_the_terminal_in_turn_and_then_the_end_of_input(tmp_path):
    ranks = [DebugChannel(tmp_path, 1, rank, terminal=False) for rank in (0, 1)]
    for channel in ranks:
        channel.send(text="> train.py(3)\n(Pdb) ", request="a")
    rows = [{"rank": rank, "phase": "debugger", "state": "alive"} for rank in (0, 1)]
    (tmp_path / "input").write_text("next\ncontinue\n")
    output = io.StringIO()
    with (tmp_path / "input").open() as stdin:
        console = DebugConsole(RunFolder(tmp_path), output, stdin.fileno())

        def poll(now):
            console.poll(now)
            return [[message["line"] for message in channel.receive() if message] for channel in ranks]

        console.update(decode_status({"attempt": 1, "nodes": [{"ranks": rows}]}))
        assert poll(0) == [["next\n"], []]
        ranks[0].send(left=True)
        assert poll(10) == [[], []]
        ranks[0].send(text="(Pdb) ", request="b")
        assert poll(10.5) == [["continue\n"], []]
        ranks[0].send(left=True)
        assert poll(11) == [[], []]
        assert poll(12) == [[], [""]]
        assert console.holds_terminal
        console.update(decode_status({"attempt": 2}))
        assert not console.holds_terminal
    assert output.getvalue() == "> train.py(3)\n[rank 0] (Pdb) [rank 0] (Pdb) > train.py(3)\n[rank 1] (Pdb) "
