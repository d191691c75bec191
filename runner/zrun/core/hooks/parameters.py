"""The part of the hook table that says which parameters of a target its hooks rely on.

A *target* is a library's function that zrun hooks. It has no entry if its hooks pass all arguments on unseen.
An entry such as "_, optimizer, ..." for `GradScaler.step(self, optimizer, *args)` lists the leading parameters:

    name    a parameter with this name
    _       a parameter with any name, which the hooks take by its position
    ...     any further parameters. Without it, the hooks accept no others.

If a new version of a library changes these parameters, targets.py treats the target as missing. Otherwise its hooks
would silently read the wrong argument.
"""

import inspect
from typing import Any, Final

_CALLBACK: Final = "_, args, state, ..."
_BY_MODULE: Final = {
    "accelerate.commands.launch": {"_terminate_process_tree": "_, ..."},
    "accelerate.utils.launch": {"prepare_simple_launcher_cmd_env": "args, ..."},
    "argparse": {"ArgumentParser._parse_known_args": "_, _, _, ..."},
    "multiprocessing.process": {"BaseProcess.start": "_"},
    "subprocess": {"Popen._execute_child": "_, args, _, _, _, _, cwd, env, _, _, shell, ..."},
    "torch": {
        "autograd.backward": "tensors, ...",
        "cuda.manual_seed_all": "seed",
        "profiler.profile.start": "_",
        "profiler.profile.stop": "_",
    },
    "torch.amp.grad_scaler": {"GradScaler.step": "_, optimizer, ..."},
    "torch.serialization": {"save": "obj, f, ...", "load": "f, ..."},
    "torch.distributed.checkpoint.state_dict_saver": {"_save_state_dict": "state_dict, storage_writer, ..."},
    "torch.utils.data": {
        "BatchSampler.__iter__": "_",
        "DistributedSampler.__iter__": "_",
        "RandomSampler.__iter__": "_",
        "WeightedRandomSampler.__iter__": "_",
        "dataloader._BaseDataLoaderIter.__init__": "_, loader, ...",
        "dataloader._BaseDataLoaderIter.__next__": "_",
    },
    "torch.utils.data.dataloader": {
        "_BaseDataLoaderIter._next_index": "_",
        "_MultiProcessingDataLoaderIter.__init__": "_, _, ...",
        "_utils.fetch._MapDatasetFetcher.fetch": "_, _",
        "ExceptionWrapper.reraise": "_",
    },
    "torch.distributed.algorithms.join": {"Join.__exit__": "_, _, ..."},
    "torch.distributed.distributed_c10d": {
        "_new_process_group_helper": "group_size, group_rank, _, _, store, ...",
        "init_process_group": "backend, init_method, timeout, world_size, rank, ...",
    },
    "torch.distributed.rendezvous": {
        "_create_c10d_store": "hostname, port, rank, ...",
        "_rendezvous_helper": "_, _, ...",
    },
    "torch.distributed.fsdp._runtime_utils": {"_unshard": "state, handle, ...", "_reduce_grad": "state, handle, ..."},
    "torch.distributed.launcher.api": {"launch_agent": "config, entrypoint, args, ..."},
    "transformers.trainer": {
        "Trainer.train": "_, resume_from_checkpoint, ...",
        "Trainer.set_initial_training_values": "_, _, dataloader, ...",
        "Trainer.get_batch_samples": "_, epoch_iterator, ...",
        "Trainer._maybe_log_save_evaluate": "_, tr_loss, ...",
        "CallbackHandler.on_train_begin": _CALLBACK,
        "CallbackHandler.on_step_begin": _CALLBACK,
        "CallbackHandler.on_step_end": _CALLBACK,
        "CallbackHandler.on_log": "_, args, state, control, logs, ...",
        "skip_first_batches": "dataloader, ...",
        "speed_metrics": "split, start_time, ...",
    },
    "lightning.pytorch.trainer.trainer": {
        "Trainer.save_checkpoint": "_, filepath, weights_only, ...",
        "_CheckpointConnector._restore_modules_and_callbacks": "_, checkpoint_path, ...",
        "_CheckpointConnector.resume_start": "_, checkpoint_path, ...",
        "_LoggerConnector.log_metrics": "_, metrics, ...",
        "call._call_callback_hooks": "trainer, hook_name, ...",
    },
    "torchtitan.components.checkpointer.base": {"BaseCheckpointManager._parse_step": "_, _"},
    "megatron.training.checkpointing": {
        "get_checkpoint_name": "checkpoints_path, ...",
        "get_checkpoint_tracker_filename": "checkpoints_path, ...",
        "_async_delete_checkpoint_impl": "_, _, ...",
    },
    "lerobot.configs.parser": {"parse_plugin_args": "_, _"},
    "aiohttp": {"ClientConnectorError.__init__": "_, connection_key, ..."},
    "ultralytics.engine.trainer": {
        "BaseTrainer.check_resume": "_, overrides, ...",
        "generate_ddp_command": "_, ...",
        "ddp_cleanup": "_, ...",
    },
    "huggingface_hub.hf_api": {
        "HfApi._prepare_upload_folder_additions": "_, folder_path, path_in_repo, allow_patterns, ignore_patterns, ...",
        "upload_large_folder_internal": "api, repo_id, folder_path, ...",
    },
    "huggingface_hub._commit_scheduler": {"CommitScheduler.push_to_hub": "_"},
    "huggingface_hub._buckets": {"_list_local_files": "local_path"},
    "huggingface_hub.hf_file_system": {"HfFileSystem.put": "_, lpath, ...", "HfFileSystem.put_file": "_, lpath, ..."},
    "wandb": {"Config._sanitize": "_, key, val, allow_val_change"},
}
PARAMETERS: Final = {
    f"{module}.{target}": expected for module, targets in _BY_MODULE.items() for target, expected in targets.items()
}
"""The same entries, keyed by the hook's name in `disable_hooks`."""


def has_parameters(function: Any, expected: str) -> bool:
    """Return whether `function` fits an entry. What `*args` or native code hides is assumed to fit."""
    try:
        parameters = inspect.signature(function).parameters.values()
    except (TypeError, ValueError):
        return True

    names = expected.removesuffix(", ...").split(", ")
    positional_kinds = (inspect.Parameter.POSITIONAL_ONLY, inspect.Parameter.POSITIONAL_OR_KEYWORD)
    positional = [parameter.name for parameter in parameters if parameter.kind in positional_kinds]
    if any(name not in ("_", actual) for name, actual in zip(names, positional, strict=False)):
        return False

    kinds = {parameter.kind for parameter in parameters}
    if len(positional) < len(names) and inspect.Parameter.VAR_POSITIONAL not in kinds:
        return False
    has_others = len(positional) > len(names) or inspect.Parameter.KEYWORD_ONLY in kinds
    return expected.endswith("...") or not has_others
