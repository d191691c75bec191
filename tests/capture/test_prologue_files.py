from unittest.mock import Mock

import pytest

from zrun.capture.resuming.files import PrologueFiles
from zrun.watch.process.file_events import FileEvent, Operation


@pytest.mark.parametrize(("operation", "is_refused"), [(Operation.WRITE, False), (Operation.REMOVE_TREE, True)])
def test_opening_a_folder_for_a_temporary_file_does_not_replace_it(tmp_path, operation, is_refused):
    (tmp_path / "earlier.txt").touch()
    PrologueFiles(Mock(), refuse := Mock())._on_event(FileEvent(operation, tmp_path))
    assert refuse.called is is_refused
