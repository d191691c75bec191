"""The kinds of error: where one comes, on which ranks, how often, and in what loop.

Every cell has the same job. It trains two shuffled epochs of five steps, of which the last has a short batch.
It evaluates and saves after each epoch. An error in a step comes from the forward pass.
"""

import itertools
from dataclasses import dataclass
from enum import StrEnum

EPOCHS = 2
EPOCH_STEPS = 5
TOTAL_STEPS = EPOCHS * EPOCH_STEPS


class Where(StrEnum):
    SETUP = "setup"
    FIRST_STEP = "first_step"
    LATER_STEP = "later_step"
    LAST_BATCH = "last_batch"
    EVALUATION = "evaluation"
    SAVE = "save"
    AFTERWARDS = "afterwards"


class Who(StrEnum):
    ONE_RANK = "one_rank"
    ALL_RANKS = "all_ranks"
    ONLY_RANK = "only_rank"


class When(StrEnum):
    # The first time that the job gets there.
    ONCE = "once"
    # Whenever the job gets there. From the first or the later step on, that is in every step.
    ALWAYS = "always"
    # Whenever the rank meets one sample, which is at another place in each epoch.
    ON_SAMPLE = "on_sample"
    # The first time that each epoch gets there, so every restart gets further.
    EACH_EPOCH = "each_epoch"


class Loop(StrEnum):
    TRAINER = "trainer"
    LIGHTNING = "lightning"
    SESSION = "session"
    PLAIN = "plain"


# The step in which the error first comes, or else the step after which it does.
IN_STEP = {Where.FIRST_STEP: 1, Where.LATER_STEP: 3, Where.LAST_BATCH: EPOCH_STEPS}
AFTER_STEP = {Where.EVALUATION: EPOCH_STEPS, Where.SAVE: EPOCH_STEPS, Where.AFTERWARDS: TOTAL_STEPS}


@dataclass(frozen=True)
class Cell:
    where: Where
    who: Who
    when: When
    loop: Loop

    def __str__(self) -> str:
        return f"{self.where}-{self.who}-{self.when}-{self.loop}"

    @property
    def ranks(self) -> int:
        return 1 if self.who is Who.ONLY_RANK else 2

    @property
    def is_possible(self) -> bool:
        if self.when is When.EACH_EPOCH:
            return self.where not in (Where.SETUP, Where.AFTERWARDS)

        if self.when is When.ON_SAMPLE:
            reads_samples = self.where in IN_STEP or self.where is Where.EVALUATION
            # A sample goes to one rank.
            return reads_samples and self.who is not Who.ALL_RANKS

        return True


def possible_cells() -> list[Cell]:
    cells = itertools.starmap(Cell, itertools.product(Where, Who, When, Loop))
    return [cell for cell in cells if cell.is_possible]


# Every possible pair of the first three factors. The cells with many starts have the loops that start fastest.
_REAL_JOBS = """
    setup       one_rank   once        session
    setup       all_ranks  always      lightning
    setup       only_rank  always      trainer
    first_step  all_ranks  always      trainer
    first_step  only_rank  once        lightning
    first_step  one_rank   on_sample   session
    first_step  only_rank  each_epoch  plain
    later_step  all_ranks  once        session
    later_step  only_rank  always      trainer
    later_step  only_rank  on_sample   lightning
    later_step  one_rank   each_epoch  plain
    last_batch  only_rank  once        trainer
    last_batch  only_rank  always      lightning
    last_batch  one_rank   on_sample   plain
    last_batch  all_ranks  each_epoch  session
    evaluation  only_rank  once        lightning
    evaluation  all_ranks  always      plain
    evaluation  one_rank   on_sample   session
    evaluation  only_rank  each_epoch  trainer
    save        all_ranks  once        plain
    save        one_rank   always      trainer
    save        only_rank  each_epoch  lightning
    afterwards  one_rank   once        session
    afterwards  all_ranks  always      plain
    afterwards  only_rank  always      lightning
"""


def real_cells() -> list[Cell]:
    """Return the cells that also run as real jobs."""
    rows = map(str.split, _REAL_JOBS.strip().splitlines())
    return [Cell(Where(where), Who(who), When(when), Loop(loop)) for where, who, when, loop in rows]
