"""The Trainer job as an expert would protect it without zrun: with `dcp.async_save`, and a resume from its newest save.

The state is copied into reused pinned memory during the next forward and backward pass, and only the update waits for
that. Another process writes it. The job first trains undisturbed, and then saves a few times in quick succession.
"""

import copy
import resource
import shutil
import time
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path

import record
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.state_dict import get_optimizer_state_dict
from torch.distributed.checkpoint.state_dict_saver import AsyncCheckpointerType
from training import build_trainer
from transformers import Trainer, TrainerCallback
from transformers.trainer import SCHEDULER_NAME, TRAINER_STATE_NAME

CHECKPOINTS = Path("saves")
THREADS = 8
MAX_SAVES = 5
QUIET_STEPS = 5
"""The steps between the end of one save and the next."""


def list_tensors(trainer: Trainer) -> dict[str, torch.Tensor]:
    """Return the weights and the optimizer's state. The model has no dropout, and so needs no generator's state."""
    tensors = {}
    for name, parameter in trainer.model.named_parameters():
        tensors[f"model.{name}"] = parameter.detach()
        tensors |= {f"{key}.{name}": value for key, value in trainer.optimizer.state[parameter].items()}
    return tensors


class PinnedStager:
    """Copies `tensors` into the same pinned buffers for every save, on a stream of its own.

    torch's DefaultStager works alike, but in torch 2.11 it frees its buffers after each save, and pins new ones.
    """

    def __init__(self, tensors: dict[str, torch.Tensor], *, shared: bool) -> None:
        def allocate(tensor: torch.Tensor) -> torch.Tensor:
            buffer = torch.empty(tensor.shape, dtype=tensor.dtype)
            return buffer.share_memory_() if shared else buffer.zero_()

        with ThreadPoolExecutor(THREADS) as pool:
            self._buffers = dict(zip(tensors, pool.map(allocate, tensors.values()), strict=True))
        self._stream = torch.cuda.Stream() if record.settings()["device"] == "cuda" else None
        if self._stream is not None:
            for name, buffer in self._buffers.items():
                if shared:
                    torch.cuda.check_error(torch.cuda.cudart().cudaHostRegister(buffer.data_ptr(), buffer.nbytes, 0))
                else:
                    self._buffers[name] = buffer.pin_memory()
        self._waiter = ThreadPoolExecutor(1)
        self._copied = None

    def stage(self, tensors: dict[str, torch.Tensor]) -> Future:
        if self._stream is None:
            self._copy(tensors)
        else:
            self._stream.wait_stream(torch.cuda.current_stream())
            with torch.cuda.stream(self._stream):
                self._copy(tensors)
            self._copied = self._stream.record_event(torch.cuda.Event(blocking=True))
        return self._waiter.submit(self._await_buffers, self._copied)

    def _copy(self, tensors: dict[str, torch.Tensor]) -> None:
        for name, tensor in tensors.items():
            self._buffers[name].copy_(tensor, non_blocking=True)

    def _await_buffers(self, copied) -> dict[str, torch.Tensor]:
        if copied is not None:
            copied.synchronize()
        record.note("staged")
        return self._buffers

    def before_update(self) -> None:
        """Have the device wait for the copy. The host goes on."""
        if self._copied is not None:
            torch.cuda.current_stream().wait_event(self._copied)
            self._copied = None


class AsyncSaves(TrainerCallback):
    def __init__(self, trainer: Trainer) -> None:
        self._trainer = trainer
        self._group = dist.new_group(backend="gloo")
        # The writer's process reads the buffers from shared memory, through a descriptor for each.
        state_bytes = 3 * sum(parameter.nbytes for parameter in trainer.model.parameters())
        has_room = shutil.disk_usage("/dev/shm").free > 1.1 * state_bytes
        _, max_files = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (max_files, max_files))
        self._uses_process = record.settings()["writer"] == "process" and has_room and max_files >= 4096

        self._committer = ThreadPoolExecutor(1)
        self._pending: Future | None = None
        self._tensors: dict[str, torch.Tensor] = {}
        self._stager: PinnedStager | None = None
        self._phase_ends_at: float | None = None
        """When the undisturbed steps end, and afterwards when the saves do."""
        self._quiet_steps = 0
        self._saves = 0
        self._has_ended = False

    def on_train_begin(self, *_, **__) -> None:
        """Start the writer's process with an empty save, so that the first real one is typical."""
        self._pending = self._async_save({"nothing": torch.zeros(1)}, CHECKPOINTS / "warm-up", None)

    def on_pre_optimizer_step(self, *_, **__) -> None:
        if self._stager is not None:
            self._stager.before_update()

    def on_step_end(self, _args, state, _control, **_) -> None:
        if self._phase_ends_at is None:
            self._phase_ends_at = time.monotonic() + record.settings()["undisturbed_s"]
        if self._has_ended or not self._pending.done():
            return
        self._pending.result()
        self._quiet_steps += 1
        if self._quiet_steps < QUIET_STEPS:
            return

        is_phase_over = time.monotonic() > self._phase_ends_at
        if self._stager is None:
            if is_phase_over:
                self._allocate(state.global_step)
        elif self._saves == MAX_SAVES or (self._saves and is_phase_over):
            self._has_ended = True
            record.note("saves-ended")
        else:
            self._save(state)

    def _allocate(self, step: int) -> None:
        record.note("allocating", step=step)
        self._tensors = list_tensors(self._trainer)
        self._stager = PinnedStager(self._tensors, shared=self._uses_process)
        record.note("allocated", writer="process" if self._uses_process else "thread")
        self._phase_ends_at = time.monotonic() + record.settings()["saving_s"]
        self._quiet_steps = 0

    def _save(self, state) -> None:
        record.note("save", step=state.global_step)
        folder = CHECKPOINTS / f"partial-{state.global_step}"
        upload = self._async_save(self._tensors, folder, self._stager).upload_completion
        scheduler = self._trainer.lr_scheduler.state_dict()
        self._pending = self._committer.submit(self._commit, upload, folder, copy.deepcopy(state), scheduler)
        self._saves += 1
        self._quiet_steps = 0

    def _async_save(self, tensors: dict[str, torch.Tensor], folder: Path, stager: PinnedStager | None):
        kind = AsyncCheckpointerType.PROCESS if self._uses_process else AsyncCheckpointerType.THREAD
        return dcp.async_save(
            tensors,
            storage_writer=dcp.FileSystemWriter(folder, thread_count=THREADS),
            process_group=self._group,
            async_checkpointer_type=kind,
            async_stager=stager,
        )

    def _commit(self, upload: Future, folder: Path, state, scheduler: dict) -> None:
        upload.result()
        torch.save(scheduler, folder / SCHEDULER_NAME)
        state.save_to_json(folder / TRAINER_STATE_NAME)
        previous = find_checkpoint()
        folder.rename(CHECKPOINTS / f"step-{state.global_step:09}")
        record.note("valid", step=state.global_step, bytes=sum(tensor.nbytes for tensor in self._tensors.values()))
        if previous:
            shutil.rmtree(previous)


class ResumingTrainer(Trainer):
    """Loads the tensors with DCP, and leaves the step and the position in the data to Trainer."""

    def _load_from_checkpoint(self, *_, **__) -> None:
        """The weights are loaded together with the optimizer's state."""

    def _load_optimizer_and_scheduler(self, checkpoint: str) -> None:
        began_at = time.monotonic()
        get_optimizer_state_dict(self.model, self.optimizer.optimizer)  # creates the state to load into
        tensors = list_tensors(self)
        dcp.load(tensors, checkpoint_id=checkpoint, no_dist=True)
        self.lr_scheduler.load_state_dict(torch.load(Path(checkpoint, SCHEDULER_NAME)))
        for group, rate in zip(self.optimizer.param_groups, self.lr_scheduler.get_last_lr(), strict=True):
            group["lr"] = rate
        size = sum(tensor.nbytes for tensor in tensors.values())
        record.note("restore", seconds=time.monotonic() - began_at, source="disk", bytes=size)


def find_checkpoint() -> str | None:
    return max(map(str, CHECKPOINTS.glob("step-*")), default=None)


def main(first_line_at: float) -> None:
    record.note_start(first_line_at)
    trainer = build_trainer(ResumingTrainer)
    if record.attempt() == 1:  # the restart is measured only up to its first step, when no save is due yet
        if not dist.is_initialized():  # Trainer needs no group for one rank on a CPU
            dist.init_process_group("gloo")
        trainer.add_callback(AsyncSaves(trainer))
    trainer.train(resume_from_checkpoint=find_checkpoint())
