"""Finding the marker in a shortened log."""

from zrun.formats.logs import gap


def test_the_marker_is_found_wherever_it_meets_the_border_of_a_block(tmp_path, monkeypatch):
    monkeypatch.setattr(gap, "_BLOCK", 64)
    path = tmp_path / "rank.log"
    for offset in range(1, 65):
        marker, expected = gap.gap_line({}, at=offset, resumes=10_000)
        size = path.write_bytes(b"\n" * offset + marker + b"{}\n")
        with path.open("rb") as log:
            assert gap.find_gap(log.fileno(), size) == expected
