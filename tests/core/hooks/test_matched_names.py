"""zrun recognizes some of torch's functions by their names, so a rename must give a warning."""

import pytest
from torch.utils.data import _utils, dataloader

from zrun.core.hooks import patches
from zrun.core.hooks.table import LOADER_WAIT, WORKER_LOOP

OWNERS = {WORKER_LOOP: _utils.worker, LOADER_WAIT: dataloader._MultiProcessingDataLoaderIter}


def renamed():
    pass


@pytest.mark.disables_hooks
@pytest.mark.parametrize("keeps_alias", [False, True])
@pytest.mark.parametrize("name", OWNERS)
def test_a_rename_in_torch_gives_a_warning(monkeypatch, name, keeps_alias):
    warnings = []
    monkeypatch.setattr(patches, "_process", [])
    patches.configure((), warnings.append)
    assert patches.acquire("data-loader") is not None
    assert warnings == []

    if keeps_alias:
        monkeypatch.setattr(OWNERS[name], name, renamed)
    else:
        monkeypatch.delattr(OWNERS[name], name)
    assert patches.acquire("data-loader") is not None
    (warning,) = warnings
    assert warning.startswith("data-loader is incomplete because torch")
    assert warning.endswith(name)
