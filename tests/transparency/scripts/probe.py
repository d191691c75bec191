"""Records what a script can see of its process. A script imports it first, and calls `record`."""

import sys

AT_FIRST_LINE = set(sys.modules)
PYTHONS_OWN = ("_sysconfigdata", "_missing_stdlib_info", "__mp_main__")  # `sys.stdlib_module_names` lacks these

import builtins  # noqa: E402
import fcntl  # noqa: E402
import json  # noqa: E402
import os  # noqa: E402
import re  # noqa: E402
import signal  # noqa: E402
import time  # noqa: E402
from contextlib import suppress  # noqa: E402
from pathlib import Path  # noqa: E402

ROOT = Path(os.environ["SIDE_ROOT"])
STREAM_FACTS = ("name", "mode", "encoding", "errors", "line_buffering", "write_through")
SIGNALS = ("SIGINT", "SIGTERM", "SIGHUP", "SIGQUIT", "SIGUSR1", "SIGUSR2", "SIGPIPE", "SIGCHLD", "SIGALRM")


def _descriptors():
    """Those that a child would inherit are given by number. The others are the process's own."""
    facts, own = {}, []
    for number in map(int, os.listdir("/proc/self/fd")):  # noqa: PTH208
        with suppress(OSError):  # the listing's own descriptor is closed again
            target = re.sub(r":\[\d+\]$|(?<=^/dev/pts)/\d+", "", str(Path(f"/proc/self/fd/{number}").readlink()))
            access = ("read", "write", "read and write")[fcntl.fcntl(number, fcntl.F_GETFL) & os.O_ACCMODE]
            if os.get_inheritable(number):
                facts[f"descriptor {number}"] = f"{target}, {access}"
            else:
                own.append(target)
    return facts | {"private descriptors": sorted(own)}


def _handler(name):
    handler = signal.getsignal(getattr(signal, name))
    return handler.name if isinstance(handler, signal.Handlers) else getattr(handler, "__module__", "native")


def _process():
    main = sys.modules["__main__"]
    packages = {name.partition(".")[0] for name in AT_FIRST_LINE} - {*sys.stdlib_module_names, "zrun"}
    facts = {
        "packages": sorted(name for name in packages if not name.startswith(PYTHONS_OWN)),
        "multiprocessing finds main": __import__("multiprocessing")
        and sys.modules["__mp_main__"].__file__ == main.__file__,
        "executable": sys.executable,
        "argv": list(sys.argv),
        "path": list(sys.path),
        "directory": str(Path.cwd()),
        "main": [main.__name__, main.__file__, main.__package__, main.__spec__ and main.__spec__.name],
        "globals": sorted(name for name in vars(main) if name.startswith("__")),
        "blocked signals": sorted(signal.pthread_sigmask(signal.SIG_BLOCK, [])),
        "umask": os.umask(os.umask(0)),
        "nice": os.nice(0),
        "cores": sorted(os.sched_getaffinity(0)),
        "leads its session": os.getsid(0) == os.getpid(),
    }
    for name in ("stdin", "stdout", "stderr"):
        stream = getattr(sys, name)
        facts |= {f"sys.{name}.{fact}": getattr(stream, fact) for fact in STREAM_FACTS}
        facts |= {f"sys.{name}.isatty": stream.isatty(), f"sys.{name}.seekable": stream.seekable()}
    return facts | {f"handler {name}": _handler(name) for name in SIGNALS}


def _builtins():
    """A wrapper has another type than the built-in function or class that it replaces."""
    return {f"builtin {name}": repr(type(value)) for name, value in vars(builtins).items()}


# A fork server imports the script too, and has no main file at that time.
AT_IMPORT = _descriptors() | _process() if hasattr(sys.modules["__main__"], "__file__") else {}


def record(name="main", **more):
    """Record the process as it began and the environment as it is now."""
    facts = AT_IMPORT | {f"variable {variable}": value for variable, value in os.environ.items()} | more
    facts |= _builtins()
    if "torch" in sys.modules:
        facts["torch threads"] = sys.modules["torch"].get_num_threads()
    folder = ROOT / "facts" / f"{name}-{os.environ.get('LOCAL_RANK', '0')}"
    folder.mkdir(exist_ok=True)
    # Each start has a file of its own, since zrun treats a script differently if it appends to one.
    (folder / str(len([*folder.iterdir()]))).write_text(json.dumps(facts))


def is_held(name):
    """Whether the test wants the script to linger here, which it then learns from a file."""
    if not (ROOT / f"hold-{name}").exists():
        return False
    (ROOT / f"waiting-{name}").touch()
    return True


def wait_while_held(name):
    while is_held(name):
        time.sleep(0.02)
