"""Starts Python programs by forking a process that has already imported their slow modules.

`Popen` sends a command line, its environment and its three streams to a server. The server forks twice while the caller
is a subreaper, so the new process is the caller's own child, with an ordinary exit status. It takes on the command line
and environment, in /proc too, draws new seeds, leaves the server's loop and runs the program as `__main__`.

Two things differ from a cold start: the modules are already imported, and the children of one server share its hash
seed. Whatever a fork cannot reproduce is started in the ordinary way: interpreter options, unusual arguments of Popen,
and other values of the variables that are read at start-up.

Standard library only, because torchrun loads this file; see sitecustomize.py.
"""

import atexit
import contextlib
import ctypes
import functools
import gc
import importlib.util
import io
import json
import os
import re
import runpy
import socket
import subprocess
import sys
import threading
import time
import types
from pathlib import Path

TORCH = ("torch", "torch._dynamo", "torch.distributed.checkpoint")
"""The first optimizer imports torch._dynamo, which takes almost as long as torch."""
_FRAMEWORKS = {
    r"transformers|\btrainer\b": ("transformers.trainer", "deepspeed"),
    r"accelerate": ("accelerate", "deepspeed"),
    r"lightning": ("torchmetrics",),
}
"""What torchrun's server imports once for all ranks, if their imports or arguments match.

Accelerate imports DeepSpeed wherever it is installed. Lightning itself reads the rank when it is imported.
"""
_TOP_LEVEL_IMPORT = re.compile(r"^(?:from |import |\w.*import_module\().*", re.MULTILINE)

_READ_AT_STARTUP = re.compile(
    r"PYTHON|PYTORCH|TORCH(?!ELASTIC_|_NCCL_|INDUCTOR_CACHE_DIR)|OMP_|MKL_|LD_|MALLOC_|LC_|LANG$|TMPDIR$|TZ$"
)
"""Not TORCHINDUCTOR_CACHE_DIR: torch reads it at each use, and sets it in any test that creates an optimizer."""
_USES_TORCH = re.compile(rb"torch|transformers|lightning|accelerate|Session|Loader")
_OPTIONS = {"cwd", "env", "stdin", "stdout", "stderr", "start_new_session", "text", "encoding", "errors"}
_PR_SET_MM, _PR_SET_MM_MAP, _PR_SET_MM_MAP_SIZE = 35, 14, 15
_PR_SET_CHILD_SUBREAPER, _PR_GET_CHILD_SUBREAPER = 36, 37
_LIBC = ctypes.CDLL(None, use_errno=True)


def startup_variables(env):
    return {name: value for name, value in env.items() if _READ_AT_STARTUP.match(name)}


def _prctl(*arguments):
    if _LIBC.prctl(*map(ctypes.c_ulong, (*arguments, 0, 0, 0)[:5])):
        raise OSError(ctypes.get_errno(), f"prctl({arguments[0]})")


@functools.cache
def supported():
    """Whether this kernel lets a process replace its entries in /proc."""
    size = ctypes.c_uint()
    with contextlib.suppress(OSError):
        _prctl(_PR_SET_MM, _PR_SET_MM_MAP_SIZE, ctypes.addressof(size))
    return size.value > 0


class Server:
    """The caller's end of a server. The server exits when the connection closes."""

    def __init__(self, connection, env):
        self.connection = connection
        self.variables = startup_variables(env)
        self._lock = threading.Lock()

    def fork(self, request, streams):
        """Return the pid of a new child of this process."""
        before = ctypes.c_int()
        with self._lock:
            self.connection.recv(32)  # "ready"; a subreaper adopts any orphan, so be one only briefly
            _prctl(_PR_GET_CHILD_SUBREAPER, ctypes.addressof(before))
            _prctl(_PR_SET_CHILD_SUBREAPER, 1)
            try:
                socket.send_fds(self.connection, [json.dumps(request).encode()], streams)
                answer = self.connection.recv(32)
            finally:
                _prctl(_PR_SET_CHILD_SUBREAPER, before.value)
        if not answer:
            raise RuntimeError("the fork server has exited")
        return int(answer)


class Popen(subprocess.Popen):
    """subprocess.Popen, which forks from `server` where that gives the same process."""

    def __init__(self, args, *, server, **options):
        argv = [os.fspath(word) for word in args]
        env = dict(os.environ if options.get("env") is None else options["env"])
        usable = server is not None and options.keys() <= _OPTIONS and _program(argv)
        self._server = server if usable and startup_variables(env) == server.variables else None
        self._request = {
            "argv": argv,
            "env": env,
            "cwd": str(Path(options.get("cwd") or ".").absolute()),
            "session": bool(options.get("start_new_session")),
        }
        super().__init__(args, **options)

    def _execute_child(self, *arguments):
        if self._server is None:
            super()._execute_child(*arguments)
            return
        sys.audit("subprocess.Popen", sys.executable, self._request["argv"], self._request["cwd"], self._request["env"])
        pipes = arguments[10:16]  # the read and write ends of stdin, stdout and stderr; -1 to inherit
        streams = [number if end == -1 else end for number, end in enumerate((pipes[0], pipes[3], pipes[5]))]
        self.pid = self._server.fork(self._request, streams)
        self._child_created = True
        self._close_pipe_fds(*pipes)


def _program(argv):
    """Return `SCRIPT ARGS`, `-m MODULE ARGS` or `-c CODE ARGS`, or nothing unless this interpreter runs one of them."""
    words = argv[2:] if argv[1:2] == ["-u"] else argv[1:]
    if argv[0] == sys.executable and words and (words[0] in ("-m", "-c") or words[0].endswith(".py")):
        return words
    return []


def scripts_use_torch(argv, cwd):
    """False if the scripts in a command seem not to import torch, so that a cold start is the cheaper one."""
    scripts = _scripts(argv, cwd)
    return not scripts or any(_USES_TORCH.search(script.read_bytes()) for script in scripts)


def _scripts(argv, cwd):
    named = [Path(cwd, word) for word in map(os.fspath, argv) if word.endswith(".py")]
    return list(filter(os.path.isfile, named))


def framework_modules(argv, cwd):
    """The installed modules of `_FRAMEWORKS` that the ranks of a command are going to import."""
    scripts = _scripts(argv, cwd)
    imports = [line for script in scripts for line in _TOP_LEVEL_IMPORT.findall(script.read_text(errors="replace"))]
    words = [word for word in argv if "/" not in word and not word.endswith(".py")]
    text = " ".join([*imports, *words])
    wanted = [name for pattern, names in _FRAMEWORKS.items() if re.search(pattern, text) for name in names]
    return [name for name in wanted if importlib.util.find_spec(name.partition(".")[0])]


def preload(modules):
    gc.disable()
    # torch._dynamo would import Triton, whose bindings report frozen objects as leaks at each rank's exit.
    has_triton = sys.modules.setdefault("triton", None) is not None
    try:
        for name in modules:
            importlib.import_module(name)
    finally:
        if not has_triton:
            del sys.modules["triton"]
        gc.freeze()  # a collection would write to every page, and so copy it
        gc.enable()


def serve(connection):
    """Answer requests until the caller is gone. Returns only in a new child, with the function that it must call."""
    while True:
        text = b""
        with contextlib.suppress(ConnectionError):
            connection.send(b"ready")
            text, streams, _, _ = socket.recv_fds(connection, 1 << 20, 3)
        if not text:
            os._exit(0)
        request = json.loads(text)
        started, report = os.pipe()
        if (middle := os.fork()) == 0:
            connection.close()
            os.close(started)
            _show_in_proc(request["argv"], request["env"])  # before the child can be seen as the caller's
            middle = os.getpid()
            if os.fork():
                os._exit(0)
            while os.getppid() == middle:  # until the caller has adopted this process
                time.sleep(0.001)
            program = _become(request, streams)
            os.write(report, str(os.getpid()).encode())
            os.close(report)
            return program
        for descriptor in (report, *streams):
            os.close(descriptor)
        pid = os.read(started, 32)
        os.close(started)
        os.waitpid(middle, 0)
        if not pid:
            os._exit(1)
        connection.send(pid)


def _show_in_proc(argv, env):
    """Replace /proc/self/cmdline and environ, by which zrun and the tests identify processes."""
    bounds = []
    _LIBC.malloc.restype = _LIBC.sbrk.restype = ctypes.c_void_p
    for words in (argv, [f"{name}={value}" for name, value in env.items()]):
        text = b"".join(os.fsencode(word) + b"\0" for word in words)
        start = _LIBC.malloc(len(text))
        ctypes.memmove(start, text, len(text))
        bounds += [start, start + len(text)]
    stat = dict(enumerate(Path("/proc/self/stat").read_text().rpartition(")")[2].split(), 3))  # numbered as in proc(5)
    code_data_and_heap = [int(stat[field]) for field in (26, 27, 45, 46, 47)]
    same_auxv_and_exe = [0, 0xFFFFFFFF << 32]
    fields = [*code_data_and_heap, _LIBC.sbrk(ctypes.c_long(0)), int(stat[28]), *bounds, *same_auxv_and_exe]
    layout = (ctypes.c_uint64 * len(fields))(*fields)  # struct prctl_mm_map
    _prctl(_PR_SET_MM, _PR_SET_MM_MAP, ctypes.addressof(layout), ctypes.sizeof(layout))


def _become(request, streams):
    if request["session"]:
        os.setsid()
    os.chdir(request["cwd"])
    os.environ.clear()
    os.environ.update(request["env"])
    for number, descriptor in enumerate(streams):
        os.dup2(descriptor, number)
        os.close(descriptor)
    _reopen_streams(unbuffered=request["argv"][1] == "-u" or bool(os.environ.get("PYTHONUNBUFFERED")))
    threading.main_thread()._set_native_id()
    if torch := sys.modules.get("torch"):  # the module `random` reseeds itself
        torch.default_generator.seed()
    if numpy_random := sys.modules.get("numpy.random"):
        numpy_random.seed()
    if process := sys.modules.get("multiprocessing.process"):
        process.ORIGINAL_DIR = request["cwd"]
    sys.orig_argv = request["argv"]
    return _load(_program(request["argv"]))


def _reopen_streams(*, unbuffered):
    """The server's stream objects remember what kind of file they were opened on."""
    for number, name in enumerate(("stdin", "stdout", "stderr")):
        old, direct = getattr(sys, name), unbuffered and number > 0
        binary = open(number, "wb" if number else "rb", buffering=0 if direct else -1, closefd=False)  # noqa: SIM115
        getattr(binary, "raw", binary).name = f"<{name}>"
        by_line = not direct and (number == 2 or binary.isatty())
        new = io.TextIOWrapper(binary, old.encoding, old.errors, "\n", line_buffering=by_line, write_through=direct)
        new.mode = "w" if number else "r"
        setattr(sys, name, new)
        setattr(sys, f"__{name}__", new)


def _load(words):
    main = sys.modules["__main__"] = types.ModuleType("__main__")
    sys.path_importer_cache.clear()
    if words[0] == "-m":
        sys.argv, sys.path[0] = ["-m", *words[2:]], str(Path.cwd())
        if words[1] == "torch.distributed.run":
            return run_torchrun
        return functools.partial(runpy._run_module_as_main, words[1])
    if words[0] == "-c":
        sys.argv, sys.path[0] = ["-c", *words[2:]], ""
        return functools.partial(exec, words[1], vars(main))
    script = Path(words[0]).absolute()
    sys.argv, sys.path[0], main.__file__ = words, str(script.resolve().parent), str(script)
    return lambda: exec(compile(script.read_bytes(), script, "exec"), vars(main))


def run_torchrun():
    """Run the real torchrun, with a server that forks its workers.

    The server splits off before torchrun has threads, sockets or signal handlers. It lives as long as torchrun, because
    the shim would take a child of torchrun that has exited for a rank.
    """
    if not scripts_use_torch(sys.orig_argv, "."):
        runpy._run_module_as_main("torch.distributed.run")
        return
    env = dict(os.environ)
    if "torch" not in sys.modules and "OMP_NUM_THREADS" not in env:
        env["OMP_NUM_THREADS"] = os.environ["OMP_NUM_THREADS"] = "1"  # what torchrun will give its workers
        preload(["torch"])
        del os.environ["OMP_NUM_THREADS"]
    preload(["torch"])
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    if (pid := os.fork()) == 0:
        ours.close()
        os.setsid()
        preload(TORCH)
        with Path(os.devnull).open("r+b") as null:  # whoever reads torchrun's output must not wait for the server
            for number in range(3):
                os.dup2(null.fileno(), number)
        if not sys.modules["torch"].version.cuda:  # a framework's import may open the GPU, which a fork cannot use
            preload(framework_modules(sys.orig_argv, "."))
        serve(theirs)()
        return
    theirs.close()
    atexit.register(os.waitpid, pid, 0)
    atexit.register(ours.close)
    handler = importlib.import_module("torch.distributed.elastic.multiprocessing.subprocess_handler.subprocess_handler")
    handler.Popen = functools.partial(Popen, server=Server(ours, env))
    runpy._run_module_as_main("torch.distributed.run")


def main():
    """Be a server. The arguments are the connection's descriptor and the modules to import."""
    connection = socket.socket(fileno=int(sys.argv[1]))
    preload(sys.argv[2:])
    serve(connection)()
