"""Every hook that zrun places in a rank's process, grouped into the features that need them.

A hook is one place in a library at which zrun's code runs. A feature is a set of hooks that are switched on or off
together. This is only data. `patches.py` installs it, and `zrun doctor`, `disable_hooks` and the reference page read
it.
"""

from dataclasses import dataclass
from enum import Enum
from typing import Final

from zrun.core.hooks.layers import Layer

ALL: Final = "all"
GPU: Final = "gpu"
"""In `disable_hooks`: every feature that calls into the device's driver."""
BEFORE_STEP: Final = "register_optimizer_step_pre_hook"
AFTER_STEP: Final = "register_optimizer_step_post_hook"
WORKER_LOOP: Final = "_worker_loop"
"""The function that a worker of torch's or torchdata's loader runs."""
LOADER_WAIT: Final = "_try_get_data"
"""The method in which a loader waits for its workers."""

SUPPORTED: Final = {
    "torch": ("2.6", "2.16"),
    "safetensors": ("0.4.3", "0.8"),
    "transformers": ("4.57", "5.27"),
    "lightning": ("2.5", "2.6"),
    "accelerate": ("1.10", "1.16"),
    "deepspeed": ("0.18.4", "0.20"),
    "torchtitan": ("0.4", "0.4"),
    "megatron": ("0.19", "0.19"),
    "lerobot": ("0.4", "0.4"),
    "ultralytics": ("8.4", "8.4"),
    "wandb": ("0.32", "0.32"),
    "mlflow": ("3.0", "3.19"),
    "aiohttp": ("3.9", "3.14"),
    "huggingface_hub": ("0.36", "2.10"),
}
"""Library -> the oldest supported version and the newest tested one."""


class Kind(str, Enum):
    """How a hook is attached."""

    WRAPPER = "wrapper"
    INSTANCE = "wrapper on one object"
    ATTRIBUTE = "temporary value"
    REGISTERED = "registered hook"
    KERNEL = "dispatcher kernel"
    AUDIT = "audit event"
    CALL = "called by zrun"
    NAME = "recognized by its name"


@dataclass(frozen=True, slots=True)
class Hook:
    target: str
    """A dotted path from the feature's module, or the name of an audit event."""
    purpose: str
    kind: Kind = Kind.WRAPPER
    required: bool = True
    """The feature would be wrong without it, and not just incomplete."""
    versions: str = ""
    """The library's versions that are sure to have the target, such as ">=2.13". Empty if all have it."""


@dataclass(frozen=True, slots=True)
class Feature:
    name: str
    modules: tuple[str, ...]
    """The module that has the targets, and its names in other distributions of the library."""
    installer: str | None
    """`module:function` below `zrun`, called with (patches, rank) once the script has imported the module. None if
    the script asks for the feature, by using `Session` for example."""
    without: str
    """What happens while the feature is off."""
    hooks: tuple[Hook, ...]
    needs: tuple[str, ...] = ()
    """The names of other features. It is off if any of them is."""
    layer: Layer = Layer.WATCH
    """The highest of the layers watch, restart, state and capture that it uses."""
    essential: bool = False
    """What the script asked for cannot work without it, so `all` leaves it on."""
    on_device: bool = False
    """It calls into the device's driver, so `gpu` turns it off."""
    collective: bool = False
    """Its hooks wait for the other ranks, which must therefore hear if an error has left this rank without it."""

    @property
    def intervenes(self) -> bool:
        """Whether it changes a job that has not asked for it, so that `observe` turns it off."""
        return self.installer is not None and self.layer is not Layer.WATCH

    @property
    def library(self) -> str:
        package = self.modules[0].partition(".")[0]
        return package if package in SUPPORTED else "python"

    def name_of(self, hook: Hook) -> str:
        """The hook's name in `disable_hooks`."""
        return f"{'audit' if hook.kind is Kind.AUDIT else self.modules[0]}.{hook.target}"


def _hooks(
    targets: str, purpose: str, kind: Kind = Kind.WRAPPER, *, prefix: str = "", required: bool = True
) -> tuple[Hook, ...]:
    """Return one hook for each of the space-separated `targets`, with `prefix` in front of each."""
    return tuple(Hook(prefix + target, purpose, kind, required) for target in targets.split())


def _phases(targets: str, phase: str) -> tuple[Hook, ...]:
    return _hooks(targets, f"Reports the phase `{phase}`", required=False)


# Modules, sentences and hooks that several entries share.
_OPTIMIZER: Final = ("torch.optim.optimizer",)
_LOADER: Final = ("torch.utils.data.dataloader",)
_STAGE: Final = ("torch.distributed.pipelining.stage",)
_TRAINER: Final = ("transformers.trainer",)
_LIGHTNING: Final = ("lightning.pytorch.trainer.trainer", "pytorch_lightning.trainer.trainer")
_ULTRALYTICS: Final = ("ultralytics.engine.trainer",)
_SAVE_IS_A_STEP: Final = "a save counts as part of its step"
_AS_PLAIN_LOOP: Final = "steps are detected as in plain torch, and a stop or preemption saves nothing"
_SAVES_ON_REQUEST: Final = "Reports the step, and saves or stops if zrun has asked for that"
_LEAVES_OUT_EXTRA: Final = "Leaves the extra saves out of the rotation"
_NO_MODULE: Final = "a report of ranks that took different paths names no module"
_MARKS_MODULE: Final = "Records which module a collective serves"
_NEW_RUN: Final = "each attempt starts a new run"
_WRONG_BLAME: Final = "a rank that fails because of another rank's `finally` block may be blamed"
_IN_CLEANUP: Final = "Records an exception in flight before the call can affect another rank"
_RECORDS: Final = "Records the collective in the heartbeat"
_SKIPS_STEP: Final = "Reports a batch that raises, and leaves out a quarantined step"
_UNSCALED: Final = "Notes the loss without its loss scale"
_STAYS_SCALED: Final = "a plain loop's recorded loss includes the loss scale"
_GRAPH_METHODS: Final = {
    "capture_begin": "Holds back the optimizer steps that are only captured",
    "capture_end": "Ends that",
    "replay": "Reports progress, and the optimizer steps in the graph",
}
_ENDS_RECORDING: Final = "Ends zrun's recording before the script begins its own"
_TIMES_WAIT: Final = "Times the wait on the GPU, in one step out of eleven"
_READS_BUILT_SETTINGS: Final = "Reads the settings that the script has given its optimizer"
_TRAIN: Final = (
    Hook("Trainer.train", "Chooses `resume_from_checkpoint`"),
    Hook("Trainer.set_initial_training_values", "Leaves no epoch to run after a resume from the final checkpoint"),
    Hook("CallbackHandler.on_train_begin", "Restores module flags and the number of epochs"),
    Hook("skip_first_batches", "Keeps the shuffled order of a resumed epoch", required=False, versions="<5"),
)

# The features on Python's standard library.
_PYTHON: Final = (
    Feature(
        "thread-errors",
        modules=("threading",),
        installer="watch.errors.report:install_thread_hook",
        without="an exception that ends another thread is only printed",
        hooks=(Hook("excepthook", "Reports the exception, then calls the previous hook"),),
    ),
    Feature(
        "cleanup-processes",
        modules=("os",),
        installer="watch.errors.cleanup:install",
        without=_WRONG_BLAME,
        hooks=_hooks(
            "os.kill os.killpg os.system os.posix_spawn subprocess.Popen zrun.meeting",
            _IN_CLEANUP,
            Kind.AUDIT,
            required=False,
        ),
    ),
    Feature(
        "exec",
        modules=("os",),
        installer="worker.reexec:install",
        without="a rank that replaces its program stops reporting, and is taken for hung",
        hooks=_hooks("execv execve", "Keeps a script that executes itself monitored, and exempts other programs"),
    ),
    Feature(
        "shared-memory",
        modules=("_posixshmem",),
        installer="watch.process.shm_tracking:install",
        without="shared memory and socket directories of a killed rank may be left behind",
        hooks=(
            Hook("shm_open", "Records a new segment", required=False),
            Hook("socket.bind", "Records the socket directory of `multiprocessing`", Kind.AUDIT, required=False),
        ),
    ),
    Feature(
        "tree-removal",
        modules=("shutil",),
        installer="worker.startup.tree_removal:install",
        without="a script may fail to delete a directory above the run directory, or one that `copy_code` has linked",
        hooks=(
            Hook(
                "rmtree",
                "Moves zrun's new files out of the way, and deletes a link in a copy of the code",
            ),
        ),
    ),
    Feature(
        "checkpoint-tracking",
        modules=("os",),
        installer="restart.script_saves.hooks:install",
        without=(
            "the script's own checkpoints are not protected, verified or handed back to it, and appends are not seen"
        ),
        hooks=(
            *_hooks("open os.rename os.remove shutil.rmtree", "Follows the files that the script saves", Kind.AUDIT),
            Hook("os.mkdir", "Notices the directory of a new save", Kind.AUDIT, required=False),
            Hook("shutil.copyfile", "Notices a copy of the weights that a Session has saved", Kind.AUDIT),
            Hook("os.symlink", "Tells a restart's links from those of others", Kind.AUDIT, required=False),
            *_hooks(
                "os.listdir os.scandir", "Hides extra saves from an adapter's rotation", Kind.AUDIT, required=False
            ),
        ),
        layer=Layer.RESTART,
    ),
    Feature(
        "settings-files",
        modules=("os",),
        installer="restart.inputs.hooks:install_for_settings",
        without="an edit of a settings file goes unnoticed, unless it is YAML, TOML or gin and on the command line",
        hooks=(
            *_hooks("open os.rename", "Records the settings that the script reads, and never writes", Kind.AUDIT),
            Hook("exec", "Records the script's modules while `edited-files` is off", Kind.AUDIT, required=False),
        ),
        layer=Layer.RESTART,
    ),
    Feature(
        "named-files",
        modules=("os",),
        installer="restart.inputs.hooks:install_for_named_files",
        without="data that is replaced while the job runs goes unnoticed when the command is repeated",
        hooks=_hooks("open os.rename", "Records the use of the files that the command names", Kind.AUDIT),
        layer=Layer.RESTART,
    ),
    Feature(
        "edited-files",
        modules=("os",),
        installer="restart.inputs.hooks:install",
        without="an automatic restart runs edited files",
        hooks=(
            *_hooks(
                "exec open os.rename os.remove shutil.rmtree shutil.copyfile",
                "Records the modules and settings that the job uses, and the files that it writes",
                Kind.AUDIT,
            ),
            Hook("os.mkdir", "Tells a folder for output from one with inputs", Kind.AUDIT, required=False),
        ),
        layer=Layer.RESTART,
    ),
    Feature(
        "polled-files",
        modules=_OPTIMIZER,
        installer="restart.inputs.hooks:count_optimizers",
        without="an edit of a file that the loop polls from its first step stops a restart",
        hooks=(Hook("Optimizer.__init__", "Tells the next training from the next step"),),
        needs=("edited-files",),
        layer=Layer.RESTART,
    ),
    Feature(
        "wrapped-files",
        modules=_OPTIMIZER,
        installer=None,
        without="below a shell or another wrapper, an automatic restart runs edited modules and settings",
        hooks=(Hook(AFTER_STEP, "Counts the steps of a program below a wrapper", Kind.REGISTERED),),
        needs=("edited-files",),
        layer=Layer.RESTART,
    ),
    Feature(
        "set-up-files",
        modules=("os",),
        installer="restart.set_up_files.hooks:install",
        without="a restarted rank may read a port or a name that rank 0 has published in an earlier attempt",
        hooks=(
            Hook("open", "After a restart, notes the read of an old file; delays one that was too early", Kind.AUDIT),
            Hook("os.rename", "Notices that the reader replaces the file itself", Kind.AUDIT),
        ),
        needs=("set-up-end",),
        layer=Layer.RESTART,
    ),
    Feature(
        "resume-option",
        modules=("argparse",),
        installer="restart.script_saves.resume_option:install",
        without="a restarted script gets its resume option only from `restart.args`",
        hooks=(
            Hook("ArgumentParser._parse_known_args", "Finds the script's resume option; fills it in after a restart"),
        ),
        needs=("checkpoint-tracking",),
        layer=Layer.RESTART,
    ),
    Feature(
        "workers",
        modules=("multiprocessing.process",),
        installer="worker.spawned.starts:install",
        without="the workers of `mp.spawn` keep the launcher's variables, and their saves are not protected",
        hooks=(Hook("BaseProcess.start", "Notices a process that may train, and sets it up if it is forked"),),
        needs=("launcher-variables",),
    ),
    Feature(
        "invitation",
        modules=("os",),
        installer="worker.spawned.starts:install_invitation",
        without="the processes that a script starts are not watched, even if they join a process group",
        hooks=_hooks(
            "subprocess.Popen os.system os.posix_spawn os.fork", "Lets the new process become a rank", Kind.AUDIT
        ),
        needs=("joining",),
    ),
    Feature(
        "spawned-workers",
        modules=("multiprocessing.spawn",),
        installer="worker.spawned.starts:install_preparation",
        without="only forked workers lose the launcher's variables and have their saves protected",
        hooks=(Hook("get_preparation_data", "Has a worker set up before it imports the script"),),
        needs=("workers",),
    ),
    Feature(
        "loader-stacks",
        modules=("multiprocessing.process",),
        installer="watch.rank.loader_dumps:install",
        without="a stuck loader does not show its workers' stacks",
        hooks=(Hook("BaseProcess.start", "Gives a DataLoader's worker a thread that dumps its stack on request"),),
    ),
    Feature(
        "loader-errors",
        modules=("multiprocessing.process",),
        installer="watch.errors.worker_starts:install",
        without="a loader's worker that is not forked names no bad sample, and may hide an outage",
        hooks=(Hook("BaseProcess.start", "Has a DataLoader's worker install the hooks that it does not inherit"),),
    ),
    Feature(
        "loader-imports",
        modules=("multiprocessing.process",),
        installer="watch.errors.script_imports:install",
        without="a loader's worker that stalls or dies while it imports the script is not reported as such",
        hooks=(Hook("BaseProcess.start", "Has a DataLoader's worker report that it has imported the script"),),
    ),
    Feature(
        "loader-signals",
        modules=("multiprocessing.process",),
        installer="restart.loader_signals.hooks:install",
        without="a TERM to all processes ends a DataLoader's workers, so the job may fail before it has saved",
        hooks=(
            Hook("BaseProcess.start", "Has a DataLoader's worker or a Manager obey TERM only from its rank"),
            Hook("os.kill", "Tells such a process that the TERM is from its rank", Kind.AUDIT),
        ),
        layer=Layer.RESTART,
    ),
    Feature(
        "fork-server-signals",
        modules=("multiprocessing.forkserver",),
        installer="restart.loader_signals.hooks:install_fork_server",
        without="a TERM to all processes ends the fork server, and with it the workers that it has started",
        hooks=(
            Hook("ForkServer.ensure_running", "Starts the fork server with TERM blocked"),
            Hook("spawn.get_preparation_data", "Unblocks TERM in the fork server's children"),
        ),
        needs=("loader-signals",),
        layer=Layer.RESTART,
    ),
    Feature(
        "launcher-variables",
        modules=("os",),
        installer="worker.startup.launcher_variables:install",
        without="zrun cannot tell the script's `WORLD_SIZE` and the like from its own, so `workers` is off",
        hooks=(
            Hook("os.putenv", "Notes a launcher's variable that the script sets", Kind.AUDIT),
            Hook("_Environ.setdefault", "Notes the default that the script gives such a variable"),
        ),
    ),
    Feature(
        "servers",
        modules=("os",),
        installer="watch.process.listeners:install",
        without="a rank that waits for connections may be taken for hung",
        hooks=(Hook("socket.bind", "Reports the sockets that the script binds", Kind.AUDIT),),
    ),
    Feature(
        "boot-phase",
        modules=("os",),
        installer="watch.process.boot_phase:install",
        without="the import of torch counts as the script's setup",
        hooks=(Hook("import", "Notices the start of the import of torch", Kind.AUDIT),),
    ),
    Feature(
        "debugger",
        modules=("pdb",),
        installer="watch.debugger:install",
        without="`zrun debug` cannot attach, and the watchdog keeps running at a breakpoint",
        hooks=(Hook("Pdb.interaction", "Connects the prompt to a terminal and pauses the watchdog"),),
    ),
)

# The features on torch.
_TORCH: Final = (
    Feature(
        "steps",
        modules=_OPTIMIZER,
        installer="watch.steps.optimizers:install",
        without=(
            "optimizer steps are not counted, and hangs are detected only once a framework or `Session` reports steps"
        ),
        hooks=_hooks(f"{BEFORE_STEP} {AFTER_STEP}", "Counts the steps of the outermost optimizers", Kind.REGISTERED),
    ),
    Feature(
        "grad-scaler",
        modules=("torch.amp.grad_scaler",),
        installer="watch.pytorch.progress:install_grad_scaler",
        without="a step that overflows is not counted",
        hooks=(Hook("GradScaler.step", "Counts a step that is skipped"),),
        needs=("steps",),
    ),
    Feature(
        "backward-loss",
        modules=("torch",),
        installer="watch.pytorch.backward_loss:install",
        without="a plain loop's loss is not recorded, and a non-finite one is not noticed",
        hooks=(
            Hook("autograd.backward", "Records the scalar of a plain loop's backward pass"),
            Hook("amp.GradScaler.__init__", "Notes that losses may be scaled"),
            Hook("amp.GradScaler.scale", _UNSCALED),
        ),
        needs=("steps",),
        on_device=True,
    ),
    Feature(
        "sharded-scaler",
        modules=("torch.distributed.fsdp.sharded_grad_scaler",),
        installer="watch.pytorch.backward_loss:install_scaling",
        without=_STAYS_SCALED,
        hooks=(Hook("ShardedGradScaler.scale", _UNSCALED),),
        needs=("backward-loss",),
    ),
    Feature(
        "cuda-graphs",
        modules=("torch",),
        installer="watch.steps.graph_replays:install",
        without=(
            "steps that are replayed from a graph are not seen, so the job may be taken for hung and is rarely saved"
        ),
        hooks=(
            *(Hook(f"cuda.CUDAGraph.{name}", purpose) for name, purpose in _GRAPH_METHODS.items()),
            *(
                Hook(f"accelerator.Graph.{name}", purpose, required=False, versions=">=2.13")
                for name, purpose in _GRAPH_METHODS.items()
            ),
        ),
    ),
    Feature(
        "data-loader",
        modules=_LOADER,
        installer="watch.pytorch.progress:install_data_loader",
        without="a batch is no progress, and a hang in a loader is not named as such",
        hooks=(
            Hook("_BaseDataLoaderIter.__next__", "Reports the wait for a batch"),
            Hook(
                f"_MultiProcessingDataLoaderIter.{LOADER_WAIT}", "Shows that wait in a stack", Kind.NAME, required=False
            ),
            Hook(f"_utils.worker.{WORKER_LOOP}", "Tells a worker from other processes", Kind.NAME, required=False),
        ),
    ),
    Feature(
        "shm-manager-signals",
        modules=("torch",),
        installer="restart.loader_signals.hooks:install_shm_manager",
        without="under the sharing strategy `file_system`, a TERM to all processes may break a DataLoader",
        hooks=(Hook("UntypedStorage._share_filename_cpu_", "Starts torch's shared memory manager with TERM blocked"),),
        needs=("loader-signals",),
        layer=Layer.RESTART,
    ),
    Feature(
        "bad-samples",
        modules=_LOADER,
        installer="restart.bad_samples:install",
        without="without `Session`, a sample that always raises fails the job",
        hooks=(
            Hook("DataLoader.__init__", "Numbers datasets that look alike"),
            Hook("_BaseDataLoaderIter._next_index", "Replaces the index of a quarantined training sample"),
            Hook("_BaseDataLoaderIter.__next__", "Finds out which loaders are trained on"),
        ),
        needs=("steps",),
        layer=Layer.RESTART,
    ),
    Feature(
        "read-times",
        modules=_LOADER,
        installer="watch.pytorch.progress:install_read_times",
        without="the time spent waiting for data is unknown",
        hooks=_hooks(
            "_BaseDataLoaderIter.__next__ DataLoader.__iter__", "Times the wait for a batch or for the workers"
        ),
    ),
    Feature(
        "device-reads",
        modules=("torch",),
        installer=None,
        without="on a GPU, the time of every read counts as unknown",
        hooks=(Hook("cuda.Event.record", "Measures how long the GPU is idle during a read", Kind.CALL),),
        needs=("read-times",),
        on_device=True,
    ),
    Feature(
        "batch-ids",
        modules=_LOADER,
        installer="watch.pytorch.batch_ids:install",
        without="without `Session`, incidents and logs name no batch",
        hooks=(
            Hook("_BaseDataLoaderIter._next_index", "Records the indices of each batch"),
            Hook("_BaseDataLoaderIter.__next__", "Reports the batch that the script receives"),
            Hook("DataLoader.__len__", "Notes the length, which a verdict compares among the ranks"),
        ),
    ),
    Feature(
        "dispatched-batch-ids",
        modules=("accelerate.data_loader",),
        installer="watch.pytorch.dispatched_batches:install",
        without="where Accelerate has rank 0 read for all ranks, incidents and logs name no batch",
        hooks=(
            Hook("DataLoaderDispatcher.__iter__", "Reports the batch that the script receives"),
            Hook("DataLoaderDispatcher._fetch_batches", "Finds the id of this rank's batch"),
            Hook("get_data_structure", "Adds the ids to the description of the batches that rank 0 sends"),
        ),
        needs=("batch-ids",),
    ),
    Feature(
        "failing-sample",
        modules=_LOADER,
        installer="watch.pytorch.failed_batches:install",
        without="an exception in a dataset does not name the sample",
        hooks=(
            Hook("_utils.fetch._MapDatasetFetcher.fetch", "Notes which sample or batch raised"),
            *_hooks(
                "__next__ _next_index",
                "Notes how to read a failed batch again, which happens only if the error ends the script",
                prefix="_BaseDataLoaderIter.",
                required=False,
            ),
            *_hooks("__init__ reraise", "Carries that sample from a worker to the rank", prefix="ExceptionWrapper."),
            *_hooks(
                "_set_worker_signal_handlers _error_if_any_worker_fails",
                "Finds the line and the sample at which a worker has crashed",
                prefix="_utils.signal_handling.",
                required=False,
            ),
        ),
    ),
    Feature(
        "profiling",
        modules=("torch",),
        installer="watch.rank.profiling:install",
        without="`zrun profile` is refused",
        hooks=(
            *_hooks("start stop", "Notes that the script's own profiler is open", prefix="profiler.profile."),
            *_hooks(
                "profiler.profile._prepare_trace profiler.emit_nvtx.__enter__ profiler.emit_itt.__enter__",
                _ENDS_RECORDING,
                prefix="autograd.",
            ),
            Hook("autograd.profiler_legacy.profile.__enter__", _ENDS_RECORDING, required=False, versions=">=2.13"),
        ),
    ),
    Feature(
        "eval-mode",
        modules=("torch.nn.modules.module",),
        installer="watch.pytorch.eval_mode:install",
        without="an evaluation counts as part of its step",
        hooks=(Hook("Module.eval", "Begins the phase `eval`"), Hook("Module.train", "Ends the phase `eval`")),
        needs=("steps",),
    ),
    Feature(
        "torch-files",
        modules=("torch.serialization",),
        installer="restart.script_saves.native_files:install_torch",
        without="the files of `torch.save` are not protected",
        hooks=(Hook("save", "Reports the file that is written; writes again if zrun could free disk space"),),
        needs=("checkpoint-tracking", "torch-save"),
        layer=Layer.RESTART,
    ),
    Feature(
        "torch-save",
        modules=("torch.serialization",),
        installer="watch.pytorch.saves:install_phases",
        without=_SAVE_IS_A_STEP,
        hooks=(Hook("save", "Reports the phase `save`"),),
    ),
    Feature(
        "safe-globals",
        modules=("torch.serialization",),
        installer="restart.script_saves.safe_globals:install",
        without="a script cannot resume from a checkpoint with options, paths or NumPy values, unless it allows them",
        hooks=(Hook("load", "Allows those classes in the job's own checkpoint, only after a restart"),),
        needs=("checkpoint-tracking",),
        layer=Layer.RESTART,
    ),
    Feature(
        "child-saves",
        modules=("torch.serialization",),
        installer="restart.child_saves.hooks:install",
        without="the checkpoints that a rank's child process writes are not seen",
        hooks=(
            Hook("save", "In a rank's child process, reports the file that is written"),
            Hook("_load", "In a rank's child process, notes that weights have come from a file"),
        ),
        needs=("torch-files", "child-files"),
        layer=Layer.RESTART,
    ),
    Feature(
        "child-files",
        modules=("os",),
        installer=None,
        without="`child-saves` is off",
        hooks=_hooks(
            "open os.rename os.remove shutil.rmtree", "Follows a child that has saved the weights", Kind.AUDIT
        ),
        layer=Layer.RESTART,
    ),
    Feature(
        "dcp-files",
        modules=("torch.distributed.checkpoint.state_dict_saver",),
        installer="restart.script_saves.native_files:install_dcp",
        without=(
            "a save of `async_save` gets the step at which its writing begins, and is not seen if a process writes it"
        ),
        hooks=(
            Hook("async_save", "Gives the save the step of the call, and notes when it is complete"),
            Hook("_save_state_dict", "Notes whether the save has weights and an optimizer's state", required=False),
        ),
        needs=("checkpoint-tracking",),
        layer=Layer.RESTART,
    ),
    Feature(
        "dcp-save",
        modules=("torch.distributed.checkpoint.state_dict_saver",),
        installer="watch.pytorch.saves:install_phases",
        without=_SAVE_IS_A_STEP,
        hooks=_phases("save save_state_dict async_save", "save"),
    ),
    Feature(
        "dcp-state",
        modules=("torch.distributed.checkpoint.state_dict",),
        installer="watch.pytorch.progress:install_state_initialization",
        without="the empty step with which torch creates optimizer state is counted",
        hooks=(Hook("_init_optim_state", "Ignores its optimizer step"),),
        needs=("steps",),
    ),
    Feature(
        "collectives",
        modules=("torch",),
        installer="watch.collectives.recorder:install",
        without="a collective is no progress, and a hang report cannot say who waits for whom",
        hooks=(
            *_hooks(
                "allreduce_ broadcast_ reduce_ allgather_ gather_ scatter_ reduce_scatter_ alltoall_ alltoall_base_ "
                "barrier send recv_ recv_any_source_ _allgather_base_ _reduce_scatter_base_ allreduce_coalesced_ "
                "allgather_coalesced_ allgather_into_tensor_coalesced_ reduce_scatter_tensor_coalesced_ "
                "monitored_barrier_",
                _RECORDS,
                Kind.KERNEL,
                prefix="ops.c10d.",
            ),
            Hook("ops.c10d.gather_into_tensor_", _RECORDS, Kind.KERNEL, required=False, versions=">=2.14"),
        ),
        on_device=True,
    ),
    Feature(
        "host-waits",
        modules=("torch",),
        installer="watch.timing.host_waits:install",
        without="under gloo, the time spent waiting for other ranks is unknown, and stragglers are not reported",
        hooks=_hooks(
            "distributed.Work.wait distributed._broadcast_coalesced autograd._engine_run_backward",
            "Times the wait for a collective on the host",
        ),
        needs=("collectives",),
    ),
    Feature(
        "device-waits",
        modules=("torch",),
        installer="watch.collectives.device_waits:install",
        without="stragglers are not reported under NCCL",
        hooks=(
            Hook("autograd._engine_run_backward", "Times the wait for gradients at the end of a backward pass"),
            Hook("autograd.graph.Node.register_prehook", "Finds the beginning of that wait", Kind.REGISTERED),
            *_hooks("cuda.Stream.wait_event distributed.Work.wait distributed._broadcast_coalesced", _TIMES_WAIT),
            *_hooks(
                "allgather _allgather_base allreduce alltoall alltoall_base barrier broadcast gather recv reduce "
                "reduce_scatter _reduce_scatter_base scatter send",
                _TIMES_WAIT,
                prefix="distributed.ProcessGroup.",
                required=False,
            ),
            *(
                Hook(f"distributed.ProcessGroup.{name}", _TIMES_WAIT, required=False, versions=">=2.13")
                for name in ("all_gather_single", "all_to_all_single", "reduce_scatter_single")
            ),
        ),
        needs=("collectives",),
        on_device=True,
    ),
    Feature(
        "group-timeouts",
        modules=("torch.distributed.distributed_c10d",),
        installer="watch.collectives.group_events:install",
        without="process groups keep torch's default timeouts, which the watchdog does not learn",
        hooks=(
            Hook("_get_default_timeout", "Makes the default timeout fire after the watchdog's limits"),
            Hook("_new_process_group_helper", "Remembers each group's timeout"),
        ),
    ),
    Feature(
        "group-arguments",
        modules=("torch.distributed.distributed_c10d",),
        installer="watch.collectives.group_arguments:install",
        without="a stall that a wrong rank or size causes is blamed on the network",
        hooks=(Hook("init_process_group", "Compares the rank and the size with the launcher's"),),
    ),
    Feature(
        "lazy-session",
        modules=("torch.distributed.distributed_c10d",),
        installer="worker.startup.launcher_variables:install_lazy_session",
        without="a script that imports `Session` lazily keeps torchrun's handling of NCCL errors",
        hooks=(Hook("init_process_group", "Sets the handling of NCCL errors, as the import of Session would have"),),
    ),
    Feature(
        "set-up-end",
        modules=("torch.distributed.distributed_c10d",),
        installer="restart.set_up_files.hooks:install_end",
        without="zrun cannot tell when a set-up is over, so `set-up-files` is off",
        hooks=(Hook("init_process_group", "Records when rank 0 reaches its first group, and when it has it"),),
        layer=Layer.RESTART,
    ),
    Feature(
        "own-store",
        modules=("torch.distributed.rendezvous",),
        installer="worker.startup.own_store:install",
        without="a rank that picks its own port never connects, as under torchrun",
        hooks=(
            Hook("_create_c10d_store", "Lets the script host a store on another port than zrun's"),
            Hook("_rendezvous_helper", "Gives zrun's address to a worker that has no `MASTER_PORT`"),
        ),
    ),
    Feature(
        "cleanup-collectives",
        modules=("torch.distributed",),
        installer="watch.errors.cleanup:install",
        without=_WRONG_BLAME,
        hooks=(
            *_hooks("set add append compare_set multi_set delete_key", _IN_CLEANUP, prefix="Store.", required=False),
            *_hooks(
                "allgather _allgather_base allreduce alltoall alltoall_base barrier broadcast gather "
                "monitored_barrier recv reduce reduce_scatter _reduce_scatter_base scatter send",
                _IN_CLEANUP,
                prefix="ProcessGroup.",
                required=False,
            ),
            *(
                Hook(f"ProcessGroup.{name}", _IN_CLEANUP, required=False, versions=">=2.13")
                for name in ("abort", "shutdown", "all_gather_single", "all_to_all_single", "reduce_scatter_single")
            ),
        ),
    ),
    Feature(
        "joined-steps",
        modules=("torch.distributed.algorithms.join",),
        installer="watch.steps.joins:install",
        without="after a `Join`, the ranks count different steps",
        hooks=(Hook("Join.__exit__", "Gives all ranks the step of the last one to join"),),
    ),
    Feature(
        "fsdp1-modules",
        modules=("torch.distributed.fsdp._runtime_utils",),
        installer="watch.collectives.sharded_modules:install_fsdp1",
        without=_NO_MODULE,
        hooks=_hooks("_unshard _reduce_grad", _MARKS_MODULE),
    ),
    Feature(
        "fsdp2-modules",
        modules=("torch.distributed.fsdp._fully_shard._fsdp_param_group",),
        installer="watch.collectives.sharded_modules:install_fsdp2",
        without=_NO_MODULE,
        hooks=_hooks("unshard post_backward", _MARKS_MODULE, prefix="FSDPParamGroup."),
    ),
    Feature(
        "pipeline-stages",
        modules=_STAGE,
        installer="watch.pytorch.pipelining:install",
        without="a hang report does not name pipeline stages, and a slow stage counts as slow ranks",
        hooks=(Hook("_PipelineStageBase.__init__", "Reports the stage's index"),),
    ),
    Feature(
        "compile-cache",
        modules=("torch._inductor.compile_fx",),
        installer="restart.compile_cache:install",
        without="a new node compiles from scratch",
        hooks=(Hook("compile_fx", "Loads the job's compile cache before the first compilation"),),
        layer=Layer.RESTART,
    ),
    Feature(
        "tensorboard",
        modules=("torch.utils.tensorboard.writer",),
        installer="restart.trackers.tensorboard_runs:install",
        without="each attempt may log to a new directory, and repeated steps appear twice",
        hooks=(
            Hook("SummaryWriter.__init__", "Reuses the directory of the previous attempt"),
            Hook("FileWriter.add_summary", "Marks the steps that were rolled back"),
        ),
        layer=Layer.RESTART,
    ),
)

# The features on frameworks and other libraries.
_LIBRARIES: Final = (
    Feature(
        "safetensors-files",
        modules=("safetensors",),
        installer="restart.script_saves.native_files:install_safetensors",
        without="safetensors files are not protected, and loading one is not seen as a resume",
        hooks=(
            Hook("serialize_file", "Reports the file that is written; writes again if zrun could free disk space"),
            Hook("safe_open", "Reports the file that is read, only after a restart"),
        ),
        needs=("checkpoint-tracking",),
        layer=Layer.RESTART,
    ),
    Feature(
        "safetensors-save",
        modules=("safetensors.torch",),
        installer="watch.pytorch.saves:install_phases",
        without=_SAVE_IS_A_STEP,
        hooks=_phases("save_file save_model", "save"),
    ),
    Feature(
        "trainer-resume",
        modules=_TRAINER,
        installer="integrations.hf.installers:install_resume",
        without="a restarted Trainer resumes only if the script tells it to",
        hooks=(
            *_TRAIN,
            Hook("Trainer._save_checkpoint", "Records the checkpoint as this job's"),
            Hook("Trainer._load_from_checkpoint", "Loads an adapter of `add_adapter` after a restart", required=False),
            Hook("Trainer._load_optimizer_and_scheduler", _READS_BUILT_SETTINGS, required=False),
        ),
        needs=("checkpoint-tracking",),
        layer=Layer.RESTART,
        collective=True,
    ),
    Feature(
        "checkpoint-lookups",
        modules=("os",),
        installer=None,
        without="after an error of the storage, a restarted Trainer may go on without its optimizer or its step",
        hooks=_hooks("path.isfile path.isdir", "While a restarted Trainer loads, takes no error for a missing file"),
        layer=Layer.RESTART,
    ),
    Feature(
        "trainer-retention",
        modules=_TRAINER,
        installer="integrations.hf.installers:install_retention",
        without="an extra save counts towards `save_total_limit`",
        hooks=(
            Hook("sort_checkpoints", _LEAVES_OUT_EXTRA, required=False, versions=">=5.27"),
            Hook("Trainer._sorted_checkpoints", _LEAVES_OUT_EXTRA, required=False, versions="<5"),
            Hook("Trainer._save_checkpoint", "Notices that the best evaluation was at the step of an extra save"),
            Hook("TrainerState.save_to_json", "Keeps that from becoming the best checkpoint", Kind.INSTANCE),
        ),
        layer=Layer.RESTART,
    ),
    Feature(
        "trainer-steps",
        modules=_TRAINER,
        installer="integrations.hf.installers:install_steps",
        without="Trainer's steps and phases are detected as in plain torch",
        hooks=(
            *_hooks(
                "on_train_begin on_step_begin on_step_end on_train_end",
                "Reports Trainer's step",
                prefix="CallbackHandler.",
            ),
            Hook("Trainer.get_batch_samples", "Begins the step before its batches are read", required=False),
            *_hooks("on_substep_end on_prediction_step", "Reports progress", prefix="CallbackHandler.", required=False),
            *_phases("Trainer._evaluate Trainer.evaluate Trainer.predict", "eval"),
            *_phases("Trainer._save_checkpoint Trainer.save_model", "save"),
            Hook("Trainer._maybe_log_save_evaluate", "Extends the phase `save` to a subclass's save", required=False),
            *_phases("Trainer._load_best_model", "load best model"),
            *_phases("Trainer.push_to_hub", "push to hub"),
        ),
    ),
    Feature(
        "trainer-engine",
        modules=_TRAINER,
        installer="integrations.hf.installers:install_engine",
        without="Trainer resumes only from its own checkpoints, and a stop or preemption saves nothing",
        hooks=(
            Hook("Trainer.set_initial_training_values", "Gives Trainer the saved epoch and batch"),
            Hook("CallbackHandler.on_train_begin", "Restores zrun's state"),
            *_hooks("CallbackHandler.on_epoch_begin Trainer.get_batch_samples", "Takes snapshots, saves and stops"),
            Hook("CallbackHandler.on_step_begin", "Acknowledges a request to stop or save"),
            Hook("Trainer._maybe_log_save_evaluate", "Follows the loss since the last log line"),
            Hook("Trainer._save_checkpoint", "Keeps the checkpoint's position in a stream"),
            *_hooks("Trainer._load_best_model CallbackHandler.on_train_end", "Takes the last snapshot"),
            *_hooks(
                "_load_from_checkpoint _load_optimizer_and_scheduler _load_scaler _load_callback_state _load_rng_state",
                "Skipped in a resume from zrun's state; otherwise zrun notes which attributes they set",
                Kind.INSTANCE,
                prefix="Trainer.",
            ),
            Hook("deepspeed_load_checkpoint", "Skipped in a resume from zrun's state"),
            Hook("skip_first_batches", "Skipped where zrun returns the loader to its position"),
            Hook("speed_metrics", "Adds the time of earlier attempts", required=False),
        ),
        needs=("trainer-resume", "trainer-steps"),
        layer=Layer.STATE,
        collective=True,
    ),
    Feature(
        "trainer-metrics",
        modules=_TRAINER,
        installer="integrations.hf.installers:install_metrics",
        without="Trainer's logs are not recorded, a non-finite loss is not noticed, and no step is skipped",
        hooks=(
            Hook("CallbackHandler.on_log", "Records the logged values"),
            Hook("Trainer.training_step", f"Checks that the loss is finite. {_SKIPS_STEP}", required=False),
            Hook("CallbackHandler.on_train_end", "Reads the last losses", required=False),
        ),
    ),
    Feature(
        "lightning-metrics",
        modules=_LIGHTNING,
        installer="integrations.lightning.progress:install_metrics",
        without="Lightning's logs are not recorded, a non-finite loss is not noticed, and no step is skipped",
        hooks=(
            Hook("_LoggerConnector.log_metrics", "Records the logged values"),
            Hook("Strategy.training_step", "Checks that the loss is finite", required=False),
            Hook("_LoggerConnector.teardown", "Reads the last values", required=False),
            Hook("pl.loops.optimization.automatic._AutomaticOptimization.run", _SKIPS_STEP, required=False),
            Hook("Trainer.save_checkpoint", "Writes nothing after `data.on_bad_loss` has ended a fit", required=False),
        ),
    ),
    Feature(
        "lightning-resume",
        modules=_LIGHTNING,
        installer="integrations.lightning.fit_call:install",
        without="a restarted fit resumes only if the script tells it to",
        hooks=(
            Hook("Trainer.fit", "Identifies the training"),
            Hook("_CheckpointConnector._restore_modules_and_callbacks", "Chooses `ckpt_path`"),
            Hook("_CheckpointConnector.restore_callbacks", "Keeps the best models in a new folder", required=False),
            Hook("_CheckpointConnector.restore_training_state", _READS_BUILT_SETTINGS, required=False),
            Hook("_FitLoop.on_run_start", "Restores module flags"),
            Hook("Trainer.save_checkpoint", "Records the checkpoint as this job's"),
            Hook(
                "pl.callbacks.ModelCheckpoint._should_remove_checkpoint",
                "Spares the job's starting checkpoint after a restart too",
                required=False,
            ),
        ),
        needs=("checkpoint-tracking",),
        layer=Layer.RESTART,
        collective=True,
    ),
    Feature(
        "lightning-steps",
        modules=_LIGHTNING,
        installer="integrations.lightning.progress:install",
        without="Lightning's steps and phases are detected as in plain torch",
        hooks=(
            Hook("call._call_callback_hooks", "Reports steps and evaluations"),
            Hook("_TrainingEpochLoop.advance", "Begins the step before its batch is read", required=False),
            *_phases("Trainer.save_checkpoint", "save"),
        ),
    ),
    Feature(
        "lightning-engine",
        modules=_LIGHTNING,
        installer="integrations.lightning.driver_hooks:install",
        without="Lightning gets no snapshots and no save at a stop, and resumes from its own checkpoints",
        hooks=(
            *_hooks(
                "restore_model restore_datamodule restore_callbacks",
                "Notes which attributes the starting checkpoint sets",
                prefix="_CheckpointConnector.",
            ),
            Hook("_CheckpointConnector.restore_training_state", "Notes the schedulers as the script has built them"),
            Hook("Trainer._run_stage", "Tells the training from a tuner's trials"),
            Hook("Trainer.save_checkpoint", "Has the step's state copied too"),
            Hook("_FitLoop.on_run_start", "Restores zrun's state"),
            Hook("_FitLoop.on_advance_start", "Undoes the second run of a resumed epoch's first hooks"),
            Hook("_FitLoop.on_run_end", "Takes the last snapshot"),
            Hook("_TrainingEpochLoop.advance", "Takes a snapshot, saves or stops before a batch is read"),
            Hook(
                "pl.plugins.io.TorchCheckpointIO.save_checkpoint",
                "On a full disk, deletes zrun's own checkpoint and writes again",
                required=False,
            ),
            *_hooks("__iter__ __next__", "Follows the data position", prefix="pl.loops.fetchers._PrefetchDataFetcher."),
        ),
        needs=("lightning-resume", "lightning-steps"),
        layer=Layer.STATE,
        collective=True,
    ),
    Feature(
        "fabric-save",
        modules=("lightning.fabric.fabric", "lightning_fabric.fabric"),
        installer="watch.pytorch.saves:install_phases",
        without=_SAVE_IS_A_STEP,
        hooks=_phases("Fabric.save", "save"),
    ),
    Feature(
        "accelerate-save",
        modules=("accelerate.accelerator",),
        installer="watch.pytorch.saves:install_phases",
        without=_SAVE_IS_A_STEP,
        hooks=_phases("Accelerator.save_state Accelerator.save_model Accelerator.save", "save"),
    ),
    Feature(
        "deepspeed",
        modules=("deepspeed.runtime.engine",),
        installer="integrations.deepspeed:install",
        without="the steps of the engine's inner optimizer are counted instead of its own",
        hooks=(
            Hook("DeepSpeedEngine._take_model_step", "Counts the engine's steps"),
            Hook("DeepSpeedEngine._configure_optimizer", "Ignores the steps that create optimizer state"),
            *_phases("DeepSpeedEngine.eval", "eval"),
            *_phases("DeepSpeedEngine.save_checkpoint DeepSpeedEngine.save_16bit_model", "save"),
        ),
        needs=("steps",),
    ),
    Feature(
        "deepspeed-loss",
        modules=("deepspeed.runtime.engine",),
        installer="watch.pytorch.backward_loss:install_scaling",
        without=_STAYS_SCALED,
        hooks=_hooks("backward scale", _UNSCALED, prefix="DeepSpeedEngine."),
        needs=("backward-loss",),
    ),
    Feature(
        "torchtitan",
        modules=("torchtitan.trainer",),
        installer="integrations.torchtitan:install",
        without=_AS_PLAIN_LOOP,
        hooks=(
            Hook("Trainer.train", "Attaches the other hooks for one training"),
            Hook("TrainingEngine.load_checkpoint", "Reports the step that was loaded", Kind.INSTANCE),
            Hook("TrainingEngine.save_checkpoint", _SAVES_ON_REQUEST, Kind.INSTANCE),
            Hook("MetricsProcessor.log", "Records the loss", Kind.INSTANCE, required=False),
            Hook("BaseValidator.validate", "Reports the phase `eval`", Kind.INSTANCE, required=False),
        ),
    ),
    Feature(
        "torchtitan-retention",
        modules=("torchtitan.components.checkpointer.base",),
        installer="integrations.torchtitan_saves:install_retention",
        without="an extra save counts towards `keep_latest_k`",
        hooks=(
            Hook("BaseCheckpointManager._purge_stale_checkpoints", "Attaches the other hook for one rotation"),
            Hook("BaseCheckpointManager._parse_step", _LEAVES_OUT_EXTRA, Kind.INSTANCE),
        ),
        layer=Layer.RESTART,
    ),
    Feature(
        "megatron-checkpoints",
        modules=("megatron.training.checkpointing",),
        installer="integrations.megatron_saves:install_checkpoints",
        without="an extra save is written in its final place, and counts for `--save-retain-interval`",
        hooks=(
            *_hooks("get_checkpoint_name get_checkpoint_tracker_filename", "Writes an extra save in a hidden folder"),
            Hook("_async_delete_checkpoint_impl", _LEAVES_OUT_EXTRA),
        ),
        layer=Layer.RESTART,
    ),
    Feature(
        "megatron",
        modules=("megatron.training.training",),
        installer="integrations.megatron:install",
        without=_AS_PLAIN_LOOP,
        hooks=(
            Hook("train", "Reports the step that was loaded"),
            Hook("checkpoint_and_decide_exit", _SAVES_ON_REQUEST),
            Hook("save_checkpoint_and_time", "Reports the phase `save`, and the checkpoint"),
            Hook("training_log", "Records the losses"),
            *_phases("evaluate", "eval"),
        ),
    ),
    Feature(
        "failed-requests",
        modules=("aiohttp",),
        installer="watch.errors.failed_requests:install",
        without="an outage that fsspec reports as a missing file counts as a crash",
        hooks=_hooks("ClientResponse.release ClientConnectorError.__init__", "Notes that a server has failed fsspec"),
    ),
    Feature(
        "lerobot",
        modules=("lerobot.configs.parser",),
        installer="integrations.lerobot:install",
        without="a restart of `lerobot-train` resumes only with `restart.args`",
        hooks=(Hook("parse_plugin_args", "After a restart, puts the job's checkpoint on the command line"),),
        needs=("checkpoint-tracking",),
        layer=Layer.RESTART,
    ),
    Feature(
        "wandb",
        modules=("wandb",),
        installer="restart.trackers.wandb_runs:install",
        without=_NEW_RUN,
        hooks=(
            Hook("init", "Continues the run of the previous attempt"),
            Hook("Config._sanitize", "Lets the config of a continued run change"),
        ),
        layer=Layer.RESTART,
    ),
    Feature(
        "ultralytics",
        modules=_ULTRALYTICS,
        installer="integrations.ultralytics.hooks:install",
        without="a restart of an Ultralytics training resumes only if the script tells it to",
        hooks=(
            Hook("BaseTrainer.check_resume", "After a restart, turns on `resume` with the job's `last.pt`"),
            Hook("BaseTrainer.setup_model", "Records the training, and loads `last.pt` into the caller's model"),
            Hook("BaseTrainer.save_model", "Records the save"),
            Hook("BaseTrainer.train", "Records that the training is over"),
            Hook("load_checkpoint", "Reads `last.pt`", Kind.CALL),
        ),
        needs=("checkpoint-tracking",),
        layer=Layer.RESTART,
    ),
    Feature(
        "mlflow",
        modules=("mlflow.tracking.client",),
        installer="restart.trackers.mlflow_runs:install",
        without=_NEW_RUN,
        hooks=(
            Hook("MlflowClient.create_run", "Continues the run of the previous attempt"),
            *_hooks("log_param log_batch", "Stores a changed parameter as a tag", prefix="MlflowClient."),
        ),
        layer=Layer.RESTART,
    ),
)

_OMITS_OWN_FILES: Final = "Leaves zrun's own files out of the folder"
_PASSES_UPLOAD_HOOKS: Final = "Has a command that imports huggingface_hub load the hooks for uploads"

# watch/hub_uploads.py installs those of huggingface_hub, also in the processes below a command.
_UPLOADS: Final = (
    Feature(
        "hub-uploads",
        modules=("huggingface_hub.hf_api",),
        installer=None,
        without="an uploaded folder includes the run directories in it, with their tokens and logs",
        hooks=(
            Hook("HfApi._prepare_upload_folder_additions", _OMITS_OWN_FILES),
            Hook("upload_large_folder_internal", _OMITS_OWN_FILES, required=False, versions="<1.31"),
        ),
    ),
    Feature(
        "hub-scheduler",
        modules=("huggingface_hub._commit_scheduler",),
        installer=None,
        without="`CommitScheduler` uploads run directories",
        hooks=(Hook("CommitScheduler.push_to_hub", _OMITS_OWN_FILES),),
        needs=("hub-uploads",),
    ),
    Feature(
        "hub-buckets",
        modules=("huggingface_hub._buckets",),
        installer=None,
        without="`sync_bucket` uploads run directories",
        hooks=(Hook("_list_local_files", _OMITS_OWN_FILES, versions=">=1.30"),),
        needs=("hub-uploads",),
    ),
    Feature(
        "hub-file-system",
        modules=("huggingface_hub.hf_file_system",),
        installer=None,
        without="`HfFileSystem.put` uploads run directories",
        hooks=_hooks("put put_file", _OMITS_OWN_FILES, prefix="HfFileSystem."),
        needs=("hub-uploads",),
    ),
    Feature(
        "child-uploads",
        modules=("subprocess",),
        installer="worker.child_uploads:install",
        without="a rank's subprocess uploads run directories",
        hooks=(Hook("Popen._execute_child", _PASSES_UPLOAD_HOOKS), Hook("os.system", _PASSES_UPLOAD_HOOKS, Kind.AUDIT)),
        needs=("hub-uploads",),
    ),
)

_KILL_UNSEEN: Final = "a killed rank that the script has started may go unnoticed, unless the script fails"
_REPORTS_STATUS: Final = "Reports the exit status of a rank that the script has started"
_ESCAPES: Final = "the launcher's ranks are not watched"
_LIGHTNING_LAUNCHERS: Final = tuple(
    f"{package}.strategies.launchers.subprocess_script"
    for package in ("lightning.pytorch", "lightning.fabric", "pytorch_lightning", "lightning_fabric")
)

# The features that take over a launch, or take in the ranks that a script starts.
_LAUNCHERS: Final = (
    Feature(
        "commands",
        modules=("os",),
        installer=None,
        without="a launcher that a rank starts as a process is neither taken over nor refused",
        hooks=(
            *_hooks("subprocess.Popen os.system", "Notices a launcher, until the first step", Kind.AUDIT),
            *_hooks("execv execve", "Runs a command's next program as a child, only with `once_per_node` or `auto`"),
        ),
    ),
    Feature(
        "shell-lines",
        modules=_OPTIMIZER,
        installer=None,
        without="a shell script's line that imports Trainer or `Session` is no job, and trains without a warning",
        hooks=(Hook(AFTER_STEP, "Warns that a program below the command trains unwatched", Kind.REGISTERED),),
    ),
    Feature(
        "attendance",
        modules=("torch.distributed.distributed_c10d",),
        installer=None,
        without="the other ranks of Trainer or Lightning wait in vain for one on which zrun's saving has failed",
        hooks=(Hook("init_process_group", "After such an error, leaves a note for them in the group's store"),),
        essential=True,
    ),
    Feature(
        "own-group",
        modules=("torch.distributed.distributed_c10d",),
        installer=None,
        without="a script that spawns its own process group trains once for each rank",
        hooks=(
            Hook("init_process_group", "In a worker of a node's further rank, refuses a second copy of the training"),
        ),
    ),
    Feature(
        "joining",
        modules=("torch.distributed.distributed_c10d",),
        installer=None,
        without="the processes that a script starts are not watched, even if they join a process group",
        hooks=(
            Hook("init_process_group", "Makes a rank of a process that the script has started"),
            Hook("destroy_process_group", "Notes that its training is over"),
        ),
        needs=("workers", "worker-signals"),
    ),
    Feature(
        "worker-signals",
        modules=("os",),
        installer=None,
        without="zrun cannot tell whether the script has ended its own ranks, so `joining` is off",
        hooks=_hooks(
            "os.kill os.killpg os.system subprocess.Popen", "Notes that the script may end its ranks", Kind.AUDIT
        ),
    ),
    Feature(
        "worker-exits",
        modules=("multiprocessing.popen_fork", "multiprocessing.popen_forkserver"),
        installer=None,
        without=_KILL_UNSEEN,
        hooks=(Hook("Popen.poll", _REPORTS_STATUS),),
    ),
    Feature(
        "subprocess-exits",
        modules=("subprocess",),
        installer=None,
        without=_KILL_UNSEEN,
        hooks=(Hook("Popen._handle_exitstatus", _REPORTS_STATUS),),
    ),
    Feature(
        "worker-errors",
        modules=("multiprocessing.process",),
        installer=None,
        without="an error in a rank that multiprocessing has started is reported as the script's",
        hooks=(Hook("BaseProcess._bootstrap", "Reports how the function of such a rank has ended"),),
    ),
    Feature(
        "early-reads",
        modules=("os",),
        installer=None,
        without="a checkpoint that a subprocess loads before it joins its group does not count as a resume",
        hooks=(Hook("open", "After a restart, remembers the files that are read until then", Kind.AUDIT),),
    ),
    Feature(
        "lone-rank",
        modules=("torch.distributed.rendezvous",),
        installer=None,
        without="behind `zrun python`, a script that needs torchrun's variables fails as it does under `python`",
        hooks=(
            Hook("_rendezvous_helper", "Sets torchrun's variables for a process group of one, if they are missing"),
        ),
    ),
    Feature(
        "ld-preload",
        modules=("site",),
        installer=None,
        without=(
            "zrun preloads no library below a command, and misses the launches of a script that overwrites `PYTHONPATH`"
        ),
        hooks=(),  # the library of core/command/injection.py acts before Python starts
        essential=True,
    ),
    Feature(
        "torch-launcher",
        modules=("torch.distributed.launcher.api",),
        installer=None,
        without=_ESCAPES,
        hooks=(Hook("launch_agent", "Runs the launch as a job"),),
    ),
    Feature(
        "deepspeed-launcher",
        modules=("os",),
        installer=None,
        without=_ESCAPES,
        hooks=(Hook("subprocess.Popen", "In DeepSpeed's launcher, runs the launch as a job", Kind.AUDIT),),
    ),
    Feature(
        "single-launcher",
        modules=("accelerate.utils.launch",),
        installer=None,
        without="the single process of `accelerate launch` is not watched",
        hooks=(Hook("prepare_simple_launcher_cmd_env", "Runs that process as a job"),),
    ),
    Feature(
        "single-launcher-stop",
        modules=("accelerate.commands.launch",),
        installer=None,
        without="`accelerate launch` kills the job of its single process 5 s after a signal, even during the last save",
        hooks=(Hook("_terminate_process_tree", "Waits for the job to stop", required=False, versions=">=1.16"),),
    ),
    Feature(
        "ultralytics-launcher",
        modules=_ULTRALYTICS,
        installer=None,
        without="after a preemption, an Ultralytics training on several devices starts over",
        hooks=(
            Hook("BaseTrainer.check_resume", "Notes the training's arguments"),
            Hook("generate_ddp_command", "Identifies the launch by them, and keeps an unfinished one's folder"),
            Hook("ddp_cleanup", "Points the trainer at the folder in which the launch has trained"),
        ),
        needs=("ultralytics", "torch-launcher"),
        layer=Layer.RESTART,
    ),
    Feature(
        "srun-tasks",
        modules=("torch.distributed.distributed_c10d",),
        installer=None,
        without="each task of `srun` stays a job of its own, even if the tasks join one process group",
        hooks=(Hook("_new_process_group_helper", "Makes one job of the tasks of a script's first group"),),
    ),
    Feature(
        "task-folders",
        modules=("os",),
        installer=None,
        without="a task of `srun` that starts again fails if it demands that its output folder is new",
        hooks=_hooks("open os.mkdir os.rename", "Records what such a task creates at its first start", Kind.AUDIT),
        needs=("srun-tasks",),
    ),
    Feature(
        "lightning-launcher",
        modules=_LIGHTNING_LAUNCHERS,
        installer=None,
        without="Lightning and Fabric need `--nproc-per-node` for several devices",
        hooks=(
            Hook("_SubprocessScriptLauncher.launch", "Starts the script again as a job, if it cannot stay rank 0"),
            Hook("_SubprocessScriptLauncher._call_children_scripts", "Adds the further ranks to the job"),
            Hook("subprocess", "Meanwhile, starts each of them through zrun", Kind.ATTRIBUTE),
        ),
    ),
)
"""worker/command and worker/spawned install these, also in the processes below a command."""

# Most of these have no installer. The code that needs one, such as `Session`, installs it with `patches.acquire`.
_ON_REQUEST: Final = (
    Feature(
        "trainer-callback",
        modules=_TRAINER,
        installer=None,
        without="`ZrunCallback` does nothing",
        hooks=(
            *_TRAIN,
            Hook("Trainer._save_checkpoint", "Times the save", Kind.INSTANCE),
            Hook("Trainer._save_rng_state", "Waits for all ranks before older checkpoints are deleted", Kind.INSTANCE),
            Hook("Trainer._maybe_log_save_evaluate", "Makes an extra save for a request", Kind.INSTANCE),
        ),
        layer=Layer.STATE,
    ),
    Feature(
        "lightning-callback",
        modules=_LIGHTNING,
        installer=None,
        without="`ZrunCallback` does nothing",
        hooks=(
            Hook("_CheckpointConnector.resume_start", "Chooses the checkpoint", Kind.INSTANCE),
            Hook("_FitLoop.setup_data", "Restores the position in the data", Kind.INSTANCE),
            Hook("_FitLoop.on_run_start", "Restores module state", Kind.INSTANCE),
            Hook("_TrainingEpochLoop.on_run_start", "Seeds the epoch", Kind.INSTANCE),
            Hook("Trainer.save_checkpoint", "Seals the checkpoint", Kind.INSTANCE),
        ),
        layer=Layer.STATE,
    ),
    Feature(
        "batch-seeding",
        modules=_LOADER,
        installer=None,
        without="with `ZrunCallback` or `Resumable`, the order and augmentation of the data do not resume exactly",
        hooks=(
            Hook("_BaseDataLoaderIter._next_index", "Seeds each batch"),
            *_hooks(
                "__init__ _reset", "Skips the batches that were read before a restart", prefix="_BaseDataLoaderIter."
            ),
        ),
        layer=Layer.STATE,
    ),
    Feature(
        "sample-order",
        modules=("torch.utils.data",),
        installer=None,
        without="after a change of the global batch, an epoch may repeat up to two global batches instead of one",
        hooks=_hooks(
            "BatchSampler.__iter__ DistributedSampler.__iter__",
            "After a change of the global batch, pads that epoch with samples that it has not trained yet",
        ),
        layer=Layer.STATE,
    ),
    Feature(
        "loader-workers",
        modules=_LOADER,
        installer=None,
        without="under Trainer and Lightning, random augmentation in loader workers may not resume exactly",
        hooks=(
            Hook("_MultiProcessingDataLoaderIter.__init__", "Starts workers that report their generators"),
            Hook("_BaseDataLoaderIter._next_index", "Records the workers' generators, and restores them"),
        ),
        layer=Layer.STATE,
    ),
    Feature(
        "data-cursor",
        modules=_LOADER,
        installer=None,
        without="a resume reads a stream again from the start of the epoch, even if it has a `state_dict()`",
        hooks=(
            Hook("DataLoader.__iter__", "Follows the training's pass over a stream, and takes the stream's state"),
            Hook("_BaseDataLoaderIter.__next__", "Continues the count of batches after a seek"),
        ),
        layer=Layer.STATE,
    ),
    Feature(
        "stream-epoch",
        modules=("accelerate.data_loader",),
        installer=None,
        without="Accelerate calls a stream's `set_epoch()` after a seek, which may undo the seek",
        hooks=_hooks(
            "DataLoaderShard.set_epoch DataLoaderDispatcher.set_epoch",
            "Leaves out the call that zrun has made before a seek",
            Kind.INSTANCE,
        ),
        layer=Layer.STATE,
    ),
    Feature(
        "loop-capture",
        modules=("torch",),
        installer=None,
        without="`checkpoint.capture_loop` saves nothing",
        hooks=(
            Hook("autograd.backward", "Finds the loop around the backward pass, and records a few losses"),
            Hook("optim.Optimizer.__init__", "Lets go of the saved optimizers when the script creates another"),
            Hook("nn.parallel.DistributedDataParallel.__init__", "Notes the wrapper, to record its bucket order"),
        ),
        layer=Layer.CAPTURE,
    ),
    Feature(
        "loop-passes",
        modules=_LOADER,
        installer=None,
        without="`checkpoint.capture_loop` saves nothing",
        hooks=(
            Hook("DataLoader.__iter__", "Records the generators at the start of a pass"),
            Hook("_BaseDataLoaderIter.__next__", "Counts the batches of a pass, and continues a saved one"),
        ),
        layer=Layer.CAPTURE,
    ),
    Feature(
        "log-flushing",
        modules=("builtins",),
        installer=None,
        without="`checkpoint.capture_loop` saves nothing",
        hooks=(Hook("open", "Remembers files open for writing text or for appending, to flush them after each step"),),
        layer=Layer.CAPTURE,
    ),
    Feature(
        "device-monitor",
        modules=("torch",),
        installer=None,
        without=(
            "a stuck GPU looks like a busy rank, so the hang is ended only at the collective timeout and names no GPU"
        ),
        hooks=(
            Hook("cuda.Event.query", "Finds how far the GPU has come, while the host makes no progress", Kind.CALL),
        ),
        needs=("collectives",),
        on_device=True,
    ),
    Feature(
        "communicator-abort",
        modules=("torch.distributed.distributed_c10d",),
        installer=None,
        without="after a fault, the other ranks are killed in the middle of their transfers",
        hooks=(Hook("_abort_process_group", "Ends the transfers of a rank that is about to be killed", Kind.CALL),),
        needs=("collectives",),
        on_device=True,
    ),
    Feature(
        "device-steps",
        modules=("torch",),
        installer=None,
        without="a device error has a wider range of steps, and with `Session` no batch",
        hooks=(Hook("cuda.Event.record", "Marks the end of each step on the GPU", Kind.CALL),),
        on_device=True,
    ),
    Feature(
        "gpu-memory",
        modules=("torch",),
        installer="watch.device.memory:install",
        without="a rank's GPU memory is not charted, and its growth is not reported",
        hooks=(Hook("cuda.memory_stats_as_nested_dict", "Reads the allocator's counters between steps", Kind.CALL),),
        on_device=True,
    ),
    Feature(
        "pinning",
        modules=("torch",),
        installer=None,
        without=(
            "snapshots and checkpoints are copied from the GPU to pageable memory, which pauses training for longer"
        ),
        hooks=(Hook("cuda.cudart", "Page-locks the host memory that receives the state", Kind.CALL),),
        on_device=True,
        layer=Layer.STATE,
    ),
    Feature(
        "bucket-order",
        modules=("torch",),
        installer=None,
        without="a resumed DDP job with 3 or more ranks may differ from an uninterrupted one in the last bits",
        hooks=_hooks(
            "Tensor.register_post_accumulate_grad_hook nn.Module.register_forward_pre_hook",
            "Records the order of DDP's first gradients",
            Kind.REGISTERED,
        ),
        layer=Layer.STATE,
    ),
    Feature(
        "accumulation",
        modules=_OPTIMIZER,
        installer=None,
        without="`Session` tells the end of gradient accumulation only from the gradients and parameters",
        hooks=(Hook(AFTER_STEP, "Notes that a step has ended with an update", Kind.REGISTERED),),
        layer=Layer.STATE,
    ),
    Feature(
        "snapshot-overlap",
        modules=_OPTIMIZER,
        installer=None,
        without="even with `checkpoint.memory_overlap`, training on a GPU waits for each snapshot",
        hooks=(Hook(BEFORE_STEP, "Makes the update wait for the snapshot in progress", Kind.REGISTERED),),
        on_device=True,
        layer=Layer.STATE,
    ),
    Feature(
        "optimizer-audit",
        modules=_OPTIMIZER,
        installer=None,
        without="an optimizer that was not passed to `Session` is not reported",
        hooks=(Hook(AFTER_STEP, "Notes which optimizers step", Kind.REGISTERED),),
        layer=Layer.STATE,
    ),
    Feature(
        "scheduler-audit",
        modules=("torch.optim.lr_scheduler",),
        installer=None,
        without="a scheduler that was not passed to `Session` is not reported",
        hooks=(Hook("LRScheduler.step", "Notes which schedulers step, also in each subclass"),),
        layer=Layer.STATE,
    ),
    Feature(
        "input-audit",
        modules=("torch.nn.modules.module",),
        installer=None,
        without="`Session` does not compare the inputs of repeated steps",
        hooks=_hooks(
            "_forward_pre_hooks _forward_pre_hooks_with_kwargs",
            "Samples the model's first input in a step",
            Kind.ATTRIBUTE,
            prefix="Module.",
        ),
        on_device=True,
        layer=Layer.STATE,
    ),
    Feature(
        "script-seed",
        modules=("torch",),
        installer=None,
        without="a `Session` takes a script that gives torch the run's own seed for an unseeded one",
        hooks=(Hook("cuda.manual_seed_all", "Notes that the script has called `torch.manual_seed`"),),
        layer=Layer.STATE,
    ),
    Feature(
        "resume-seeds",
        modules=("torch",),
        installer=None,
        without="an unseeded script that resumes by itself draws the random numbers of its first steps again",
        hooks=(
            *_hooks(
                "get_rng_state set_rng_state random.get_rng_state random.set_rng_state cuda.get_rng_state "
                "cuda.set_rng_state cuda.get_rng_state_all cuda.set_rng_state_all",
                "Notes that a restarted script restores the generator",
            ),
            Hook("nn.Module.load_state_dict", "Gives a resume's first step new numbers", required=False),
        ),
        layer=Layer.RESTART,
    ),
    Feature(
        "resume-seeds-python",
        modules=("random",),
        installer=None,
        without="`resume-seeds` leaves Python's generator alone",
        hooks=_hooks("getstate setstate", "Notes that a restarted script restores the generator"),
        needs=("resume-seeds",),
        layer=Layer.RESTART,
    ),
    Feature(
        "resume-seeds-numpy",
        modules=("numpy.random",),
        installer=None,
        without="`resume-seeds` leaves NumPy's generator alone",
        hooks=_hooks("get_state set_state", "Notes that a restarted script restores the generator"),
        needs=("resume-seeds",),
        layer=Layer.RESTART,
    ),
    Feature(
        "resume-seeds-loaders",
        modules=("torch.utils.data",),
        installer=None,
        without="a loader's first pass after such a resume repeats the random samples of the job's start",
        hooks=(
            Hook("dataloader._BaseDataLoaderIter.__init__", "Gives the workers new seeds, and notes a shuffled pass"),
            *_hooks("RandomSampler.__iter__ WeightedRandomSampler.__iter__", "Draws new samples with replacement"),
        ),
        needs=("resume-seeds",),
        layer=Layer.RESTART,
    ),
    Feature(
        "restart-seeds",
        modules=("torch.utils.data",),
        installer=None,
        without="a restart of an unseeded script that does not train, such as a sampler, draws the same numbers again",
        hooks=_hooks(
            "DataLoader.__iter__ dataloader._BaseDataLoaderIter.__next__",
            "Keeps the order of a pass while the script's other numbers are new",
        ),
        needs=("resume-seeds", "backward-loss"),
        layer=Layer.RESTART,
    ),
    Feature(
        "session-loader",
        modules=_LOADER,
        installer=None,
        without="`Session` refuses a DataLoader",
        hooks=(
            *_hooks(
                "DataLoader.sampler DataLoader.batch_sampler DataLoader.worker_init_fn "
                "_BaseDataLoaderIter._index_sampler",
                "Skips and seeds the batches of the script's loader",
                Kind.ATTRIBUTE,
            ),
            Hook("_BaseDataLoaderIter.__next__", "Seeds each batch that a wrapper receives", required=False),
        ),
        essential=True,
        layer=Layer.STATE,
    ),
    Feature(
        "stream-workers",
        modules=("torch.utils.data._utils.worker",),
        installer=None,
        without="`Loader` refuses an iterable dataset",
        hooks=(Hook("_worker_info", "Keeps the dataset from splitting its samples among workers", Kind.ATTRIBUTE),),
        essential=True,
        layer=Layer.STATE,
    ),
    Feature(
        "pipeline-resume",
        modules=_STAGE,
        installer=None,
        without="a pipeline's shape inference changes random numbers and buffers after a resume",
        hooks=(
            Hook("_PipelineStageBase._prepare_forward_infra", "Undoes the effects of its forward pass", Kind.INSTANCE),
        ),
        layer=Layer.STATE,
    ),
    Feature(
        "standby-libraries",
        modules=("os",),
        installer=None,
        without="a standby may import torch before a shared library that the script loads first",
        hooks=(Hook("ctypes.dlopen", "Records the libraries that the script loads between its imports", Kind.AUDIT),),
        essential=True,
    ),
    Feature(
        "drill",
        modules=_OPTIMIZER,
        installer=None,
        without="`zrun drill` injects no faults and compares no rates",
        hooks=(Hook(BEFORE_STEP, "Records the learning rates, and injects a fault", Kind.REGISTERED),),
        essential=True,
        layer=Layer.RESTART,
    ),
)

FEATURES: Final = {
    feature.name: feature for feature in (*_PYTHON, *_TORCH, *_LIBRARIES, *_UPLOADS, *_LAUNCHERS, *_ON_REQUEST)
}
"""Features of one module are installed in this order, so a later wrapper surrounds an earlier one."""


def names() -> list[str]:
    """The current names for `disable_hooks`."""
    hooks = (feature.name_of(hook) for feature in FEATURES.values() for hook in feature.hooks)
    return list(dict.fromkeys([ALL, GPU, *map(str, Layer), *FEATURES, *hooks]))
