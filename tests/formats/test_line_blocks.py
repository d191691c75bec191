"""Reading a file in blocks of whole lines."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from zrun.formats import line_blocks

CONTENTS = st.text("ab\n", max_size=60).map(str.encode)


@settings(max_examples=200, deadline=None)
@given(CONTENTS, st.integers(1, 20), st.integers(0, 70), st.none() | st.integers(0, 70))
def test_reading_backwards_gives_the_whole_lines_within_the_bounds(tmp_path_factory, data, size, end, most):
    path = tmp_path_factory.getbasetemp() / "backwards"
    path.write_bytes(data)
    with pytest.MonkeyPatch.context() as patch, line_blocks.opened(path) as handle:
        patch.setattr(line_blocks, "_BLOCK", size)
        patch.setattr(line_blocks, "_PROBE", 3)
        blocks = list(line_blocks.read_backwards(handle, end, most))

    lowest = 0 if most is None else max(0, len(data[:end]) - most)
    expected = data[lowest:end].split(b"\n")[1 if lowest else 0 : -1]
    assert [line for _, block in reversed(blocks) for line in line_blocks.split(block)] == expected
    assert all(data.startswith(block, offset) for offset, block in blocks)


@settings(max_examples=100, deadline=None)
@given(CONTENTS, st.integers(1, 20))
def test_reading_forwards_gives_every_whole_line(tmp_path_factory, data, size):
    path = tmp_path_factory.getbasetemp() / "forwards"
    path.write_bytes(data)
    seen = b""
    with line_blocks.opened(path) as handle:
        while block := line_blocks.read_after(handle, len(seen), size):
            seen += block
    assert seen == data[: data.rfind(b"\n") + 1]
