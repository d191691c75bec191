"""Runs every cell of the table through the job machine."""

import itertools

import pytest
from tests.errors.cells import Loop, Where, possible_cells, real_cells
from tests.errors.checks import check
from tests.errors.simulated import SimulatedJob

from zrun.decisions.views.status import verdict_view

EARLY_CELLS = [cell for cell in possible_cells() if cell.where in (Where.SETUP, Where.FIRST_STEP)]


def parameters():
    for cell in possible_cells():
        yield pytest.param(cell, False, id=str(cell))
        if cell.loop is not Loop.PLAIN:
            yield pytest.param(cell, True, id=f"{cell}-snapshots")


@pytest.mark.parametrize(("cell", "has_snapshots"), list(parameters()))
def test_cell(cell, has_snapshots):
    job = SimulatedJob(cell, has_snapshots=has_snapshots, has_long_setup=True).run()
    check(cell, verdict_view(job), has_long_setup=True)


@pytest.mark.parametrize("cell", EARLY_CELLS, ids=str)
def test_an_early_error_with_a_short_setup(cell):
    job = SimulatedJob(cell, has_snapshots=False, has_long_setup=False).run()
    check(cell, verdict_view(job), has_long_setup=False)


def pairs_in(cells):
    return {pair for cell in cells for pair in itertools.combinations((cell.where, cell.who, cell.when), 2)}


def test_the_real_jobs_have_every_possible_pair():
    assert pairs_in(real_cells()) == pairs_in(possible_cells())


@pytest.mark.parametrize("where", Where)
def test_a_place_has_the_fewest_real_jobs_and_each_has_another_loop(where):
    cells = [cell for cell in possible_cells() if cell.where is where]
    fewest = max(len({cell.who for cell in cells}), len({cell.when for cell in cells}))

    loops = [cell.loop for cell in real_cells() if cell.where is where]
    assert len(loops) == len(set(loops)) == fewest
