"""Lets zrun notice a launcher, such as torchrun, in any Python process below a command that zrun runs.

core/command/injection.py puts this folder on the path, so Python imports this file at the start of each such process.
The last lines run the user's own `sitecustomize`, if there is one, and then `_start`, which is the entry point.

A process that reaches no launcher, and imports neither torch nor huggingface_hub, imports nothing more than it would
have, unless it is below a rank's wrapper (restart/inputs/wrappers.py). It may be any version of Python, so this file
keeps to the syntax that all of them have, and it must never raise.
"""
# ruff: noqa: ANN001, ANN002, ANN202, ANN204, PTH109, PTH110, PTH112, PTH118, PTH119, PTH120
# mypy: allow-untyped-defs, allow-untyped-calls

import os
import sys

_FOLDER = os.path.dirname(__file__)
# This folder makes zrun importable in an interpreter that lacks it, without exposing any other package.
_RANK_PATH = os.path.join(os.path.dirname(_FOLDER), "rank-path")
_LIGHTNING = ("lightning", "lightning_fabric", "pytorch_lightning")
_LAUNCHING_PACKAGES = ("torch.distributed.launcher", "accelerate.commands", "ultralytics.engine")
_PACKAGES = _LAUNCHING_PACKAGES + _LIGHTNING
_LIBRARIES = ("torch", "transformers") + _LIGHTNING  # noqa: RUF005 - Python 2 has no *
_LAUNCHERS = ("torchrun", "torch.distributed.run", "deepspeed.launcher.launch")
_OLDEST_PYTHON = (3, 10)


def _import(name):
    """Import a module of zrun, after making sure that it gets no user's file in place of a standard module."""
    from zrun.watch.process import own_modules

    own_modules.avoid_users_modules()
    # With any `fromlist`, the result is the named module, and not the package `zrun`.
    return __import__(name, fromlist=["_"])


def _call(function, *arguments):
    """Call a function of zrun.worker.command.launchers. If zrun cannot be imported, the launch runs unwatched."""
    if _RANK_PATH not in sys.path:
        sys.path.append(_RANK_PATH)
    try:
        launchers = _import("zrun.worker.command.launchers")
    except Exception as error:
        sys.stderr.write("zrun: warning: cannot take over launches in " + sys.executable + ": " + repr(error) + "\n")
    else:
        getattr(launchers, function)(*arguments)


def _start_watching(module):
    """Call the function `watch` of a module of zrun, and leave sys.path as it was."""
    path = sys.path[:]
    sys.path.append(_RANK_PATH)
    try:
        _import(module).watch()
    except Exception as error:
        sys.stderr.write("zrun: warning: cannot watch ranks in " + sys.executable + ": " + repr(error) + "\n")
    finally:
        sys.path[:] = path


def _is_stage(words):
    """Whether this program uses Lightning, Trainer or `Session`, and should run as a job.

    `words` are the interpreter's options and the script, such as ["-u", "train.py"]. The check needs zrun's modules, so
    it runs in a forked child, and this process imports nothing.
    """
    is_installed = any(os.path.isdir(os.path.join(entry, name)) for entry in sys.path for name in _LIBRARIES)
    # Spare the fork if none of those is installed, or if there is no script: a prompt, `python -` or `python -c`.
    if not (is_installed and words) or sys.argv[0] in ("", "-", "-c"):
        return False

    try:
        child = os.fork()
        if child:
            return os.waitpid(child, 0)[1] == 0
    except OSError:
        return False

    # This is the child. Its exit status is the answer, and 0 means yes.
    status = 1
    try:
        # Discard stderr. If zrun cannot be imported, `_call` warns of that once the process reaches a launcher.
        os.dup2(os.open(os.devnull, os.O_WRONLY), 2)
        sys.path.append(_RANK_PATH)
        from zrun.worker.command.stages import is_job

        status = int(not is_job(words))
    finally:
        os._exit(status)


class _Finder:
    """Finds no module. It only notices the first import of a package that has a launcher, groups or optimizers."""

    def __init__(self, workdir):
        self._workdir = workdir
        self._noticed = False

    def find_spec(self, name, _path=None, _target=None):
        # The tasks of srun have no launcher, but can become one job when they create their first process group.
        may_join_tasks = name == "torch.distributed" and os.environ.get("SLURM_STEP_NUM_TASKS", "1") != "1"
        if (name in _PACKAGES or may_join_tasks) and not self._noticed:
            self._noticed = True
            _call("watch", self._workdir)  # hooks the launchers

        # ZRUN_INVITATION means that a job's script has started this process, which may become a rank of that job.
        if name == "torch.distributed" and os.path.exists(os.environ.get("ZRUN_INVITATION", "")):
            _start_watching("zrun.worker.spawned.joining")
        if name == "torch.optim":
            _start_watching("zrun.worker.command.unwatched")


class _UploadFinder:
    """Finds no module. It only notices the first import of huggingface_hub, which could upload the run directories."""

    def __init__(self):
        self._noticed = False

    def find_spec(self, name, _path=None, _target=None):
        if name == "huggingface_hub" and not self._noticed:
            self._noticed = True
            _start_watching("zrun.watch.hub_uploads")


def _watch():
    """Watch this process's later imports. If it is a launcher or a training script, hand over to zrun at once."""
    command_folder = os.environ.get("ZRUN_COMMAND_DIR", "")
    if command_folder:  # an upload in the background may begin after the command has ended
        sys.meta_path.insert(0, _UploadFinder())
    if not os.path.isdir(command_folder):  # the command has ended, or runs on another node
        return
    try:
        workdir = os.getcwd()
    except OSError:  # the working directory has been deleted
        return

    sys.meta_path.insert(0, _Finder(workdir))

    # For `python -u train.py --lr 1`, these are the interpreter's options and the script: ["-u", "train.py"].
    words = sys.orig_argv[1 : len(sys.orig_argv) - len(sys.argv) + 1]
    is_launcher = bool(words) and os.path.basename(words[-1]) in _LAUNCHERS
    # Some tools use a launcher for several GPUs, but run their training file directly for one GPU. The file
    # `dispatched` announces such a process, which is to run as a job too.
    if is_launcher or os.path.exists(os.path.join(command_folder, "dispatched")):
        _call("at_start", words)  # runs the launch as a job
    has_script = sys.argv[0] not in ("", "-", "-c")
    if has_script and os.path.exists(os.path.join(command_folder, "may-resume-tasks")):
        _call("resume_tasks", workdir)  # runs the program as a rank, if srun's tasks have joined in it before
    if not is_launcher and _is_stage(words):
        _call("run_as_stage")  # runs the whole program as a job


def _start():
    """Below a rank's wrapper, also record the files that the program uses."""
    # For `python -m zrun` and `/bin/zrun`, this is "zrun". An embedded interpreter, as in gdb, has no command line.
    words = sys.orig_argv[-len(sys.argv) :]
    program = os.path.basename(words[0]).partition(".")[0] if words else ""
    if program == "zrun":  # its jobs have records of their own, and may take over launches
        os.environ.pop("ZRUN_INPUTS", None)
        os.environ.pop("ZRUN_ONLY_INPUTS", None)
    if os.environ.get("ZRUN_ONLY_INPUTS"):
        sys.meta_path.insert(0, _UploadFinder())  # this file takes the place of ../upload-site/sitecustomize.py
    else:
        _watch()
    if os.environ.get("ZRUN_INPUTS"):
        _start_watching("zrun.restart.inputs.wrappers")


# Step out of the way, so that importing `sitecustomize` again finds the next module of that name.
sys.path[:] = [entry for entry in sys.path if entry != _FOLDER]
_this = sys.modules.pop(__name__)
try:
    __import__(__name__)  # the user's own, which this file has hidden
except ImportError as _error:
    # It is no error that the user has no such module. An import that fails inside their module is one.
    if __name__ not in str(_error):
        raise
finally:
    sys.modules.setdefault(__name__, _this)
    if sys.version_info >= _OLDEST_PYTHON:
        _start()
