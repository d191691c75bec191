"""The planned files of an export."""

from dataclasses import dataclass, field
from pathlib import Path, PurePath
from typing import Any

import torch

from zrun.convert.lazy import materialize, split_into_files
from zrun.core.host.atomic_files import json_bytes
from zrun.state.tensors import safetensors_file


@dataclass(slots=True)
class Files:
    """JSON `documents` and safetensors `weights` by their paths in the export. The tensors may be placeholders."""

    documents: dict[PurePath, dict[str, Any]] = field(default_factory=dict)
    weights: dict[PurePath, dict[str, torch.Tensor]] = field(default_factory=dict)
    warnings: list[str] = field(default_factory=list)

    def add_weights(self, folder: PurePath, state: dict[str, torch.Tensor]) -> None:
        """Add a whole model's weights, with an index if they need several files."""
        parts = split_into_files(state)
        if len(parts) == 1:
            self.weights[folder / "model.safetensors"] = state
            return

        weight_map: dict[str, str] = {}
        for number, tensors in enumerate(parts, 1):
            name = f"model-{number:05d}-of-{len(parts):05d}.safetensors"
            self.weights[folder / name] = tensors
            weight_map |= dict.fromkeys(tensors, name)
        metadata = {"total_size": sum(tensor.nbytes for tensor in state.values())}
        self.documents[folder / "model.safetensors.index.json"] = {"metadata": metadata, "weight_map": weight_map}

    def write(self, folder: Path) -> None:
        for path in (*self.documents, *self.weights):
            (folder / path).parent.mkdir(exist_ok=True)
        for path, document in self.documents.items():
            (folder / path).write_bytes(json_bytes(document))
        for path, tensors in self.weights.items():
            safetensors_file.write(folder / path, materialize(tensors), {"format": "pt"})
