"""The parallelism strategies that are compared with torchrun."""

JOBS = {
    "ddp_zero_fsdp_hsdp": [
        "ddp",
        "zero1",
        "deepspeed1",
        "deepspeed2+bf16",
        "deepspeed3+bf16+scalar",
        "fsdp1",
        "fsdp1+orig",
        "fsdp2",
        "hsdp",
    ],
    "tp": ["fsdp2+tp"],
    "pipeline": ["pipeline+fsdp"],
}
"""Starting ranks costs far more than training, so strategies with the same data-parallel layout share a job."""
