"""Stands in for a library with an inference engine that can sleep, and with an average. Tests install a copy of it.

A sleeping engine keeps its tensors, but a read of their memory kills the process.
"""

import copy
import ctypes
import mmap

import torch
from torch import nn

_libc = ctypes.CDLL(None, use_errno=True)
_libc.mprotect.argtypes = ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int


class Packed(nn.Module):
    """Has a layout of its own."""

    def __init__(self, model):
        super().__init__()
        self.packed = nn.Parameter(nn.utils.parameters_to_vector(model.parameters()).detach())


class SameNames(nn.Module):
    """Implements the model again, with torch's layers and the same parameter names."""

    def __init__(self, model):
        super().__init__()
        for name, layer in model.named_children():
            self.add_module(name, copy.deepcopy(layer))


class Fused(SameNames):
    """Shares only some of the names, as if it had fused two projections."""

    def __init__(self, model):
        super().__init__(model)
        self.fused = self._modules.pop(next(iter(self._modules)))


class Layer(nn.Linear):
    pass


class ReplacedLayers(nn.Module):
    """Builds the model's own class, and replaces a layer."""

    def __init__(self, model):
        super().__init__()
        self.model = copy.deepcopy(model)
        next(self.model.children()).__class__ = Layer


class Engine:
    def __init__(self, model):
        self.model = model.requires_grad_(False)
        self._pages = []
        for weight in model.parameters():
            pages = mmap.mmap(-1, weight.nbytes)
            weight.data = torch.frombuffer(pages, dtype=weight.dtype).view(weight.shape).copy_(weight)
            self._pages.append(pages)
        self._allow(0)

    def _allow(self, access):
        for weight in self.model.parameters():
            if _libc.mprotect(weight.data_ptr(), weight.nbytes, access):
                raise OSError(ctypes.get_errno(), "mprotect")

    def update(self):
        """Wake up, change the weights, and sleep again."""
        self._allow(mmap.PROT_READ | mmap.PROT_WRITE)
        for weight in self.model.parameters():
            weight.data.add_(1)
        self._allow(0)


class Average(nn.Module):
    def __init__(self, model, *, holds_original=False):
        super().__init__()
        self.original = model if holds_original else None
        self.average = copy.deepcopy(model)

    def update(self, model):
        for slow, fast in zip(self.average.parameters(), model.parameters(), strict=True):
            slow.data.lerp_(fast.data, 0.1)
