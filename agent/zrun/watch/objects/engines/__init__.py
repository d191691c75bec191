"""Adapters for engines that partition their state, such as DeepSpeed and FSDP1."""
