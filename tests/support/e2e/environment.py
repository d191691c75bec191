"""The variables that may differ between zrun and torchrun."""

RUN_SPECIFIC = {"MASTER_PORT", "TORCHELASTIC_RUN_ID", "TORCHELASTIC_ERROR_FILE", "TORCHELASTIC_MAX_RESTARTS"}
"""In both, with values of their own."""
STATED = {
    "TORCH_NCCL_ASYNC_ERROR_HANDLING",
    "TORCH_FR_DUMP_TEMP_FILE",
    "PYTHONPATH",
    "PYTHONUNBUFFERED",
    "PYTHONHASHSEED",
}
"""The documented differences: NCCL diagnostics, zrun's import path, unbuffered output and a stable hash seed."""
