"""Records what a script can see of its process, and ends in the ways that leave work to the interpreter."""

import sys

AT_FIRST_LINE = set(sys.modules)

import atexit  # noqa: E402
import json  # noqa: E402
import os  # noqa: E402
import signal  # noqa: E402
import threading  # noqa: E402
from pathlib import Path  # noqa: E402

RANK, RESTARTS = os.environ["RANK"], os.environ["TORCHELASTIC_RESTART_COUNT"]
STREAM_FACTS = ("name", "mode", "encoding", "errors", "line_buffering", "write_through")
packages = {name.partition(".")[0] for name in AT_FIRST_LINE} - {*sys.stdlib_module_names, "zrun"}
facts = {
    "packages": sorted(name for name in packages if not name.startswith(("_sysconfigdata", "__mp_main__"))),
    "multiprocessing_finds_main": __import__("multiprocessing") and sys.modules["__mp_main__"].__file__ == __file__,
    "argv": sys.argv,
    "path": sys.path,
    "main": [
        __name__,
        os.path.relpath(__file__),
        Path(__file__).is_absolute(),
        __package__,
        __spec__,
        sorted(name for name in globals() if name.startswith("__")),
    ],
    "streams": [
        [*(getattr(stream, name) for name in STREAM_FACTS), stream.isatty(), stream.seekable()]
        for stream in (sys.stdin, sys.stdout, sys.stderr)
    ],
    "handlers": {
        name: str(signal.getsignal(getattr(signal, name)))
        for name in ("SIGINT", "SIGHUP", "SIGQUIT", "SIGUSR1", "SIGUSR2", "SIGPIPE", "SIGCHLD", "SIGALRM")
    },
    "blocked": sorted(signal.pthread_sigmask(signal.SIG_BLOCK, [])),
    "umask": os.umask(os.umask(0)),
    "nice": os.nice(0),
    "leads_its_session": os.getsid(0) == os.getpid(),
    "environment": dict(os.environ),
}
Path(f"facts-{RESTARTS}-{RANK}.json").write_text(json.dumps(facts))

import torch  # noqa: E402

torch.manual_seed(0)
torch.distributed.init_process_group("gloo")
model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)


def step():
    model(torch.ones(2)).sum().backward()
    optimizer.step()


class ClosedByFinalizer:
    def __init__(self):
        self.file = Path(f"finalized-{RANK}").open("w")  # noqa: SIM115

    def __del__(self):
        self.file.write("footer")
        self.file.close()


def write_after_the_script():
    threading.main_thread().join()
    Path(f"thread-{RANK}").write_text("joined")


if RANK == "0":
    sys.stdout.reconfigure(encoding="utf-8")
    print(json.dumps({"event": "eval", "accuracy": 0.93}))
    print("one line", end="")
    step()
    print(" across a step")
    print("ä bar\r50%\r100%\r\n\x1b[31mred\x1b[0m", file=sys.stderr)
    os.system("echo from a child > /dev/stderr")
    os.write(1, bytes(range(256)) * 8192 + b"\x1ez;1")
    step()
    line = os.read(0, 6)  # unbuffered, so that a restart reads the next line
    os.write(1, b"read " + line + b"and no newline\x1e")
torch.distributed.barrier()
if "crash" in sys.argv and RESTARTS == "0":
    while not Path("../crash").exists():
        step()
        threading.Event().wait(0.05)
    os._exit(7) if RANK == "1" else signal.pause()

writer = ClosedByFinalizer()
unflushed = Path(f"unflushed-{RANK}").open("wb")  # noqa: SIM115
unflushed.write(b"buffered")
atexit.register(Path(f"atexit-{RANK}").write_text, "ran")
threading.Thread(target=write_after_the_script).start()
torch.distributed.destroy_process_group()
