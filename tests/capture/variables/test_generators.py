"""A generator is refused if Python keeps its position in a sequence where zrun cannot read it."""

import pytest

from zrun.capture.variables.views.iterators import view_generator
from zrun.capture.variables.views.view import UnseenError


def looping(items):
    for item in items:
        yield item, 1


def delegating(items):
    yield from items


def sharing(items):
    for item in items:
        yield lambda item=item: (item, items)


def expression(items):
    return (item for item in items)


@pytest.mark.parametrize("make", [looping, delegating, sharing, expression])
@pytest.mark.parametrize("items", [[1, 2], (1, 2), "ab", b"ab"])
def test_a_loop_without_an_iterator_is_refused(make, items):
    generator = make(items)
    view_generator(generator)  # it has not begun
    next(generator)
    with pytest.raises(UnseenError, match=f"loops over a {type(items).__name__}"):
        view_generator(generator)


@pytest.mark.parametrize("make", [looping, delegating, sharing, expression])
def test_a_loop_with_an_iterator_shows_it(make):
    iterator = iter([[1], [2]])
    generator = make(iterator)
    next(generator)
    view = view_generator(generator)
    assert iterator in (*view.items, *view.members.values())


def test_sequences_in_variables_are_no_loops():
    def counting(items, same, text="counting"):
        for index in range(len(items)):
            yield items[index], same, text

    items = [1, 2]
    generator = counting(items, items)
    next(generator)
    (iterator,) = view_generator(generator).items
    assert list(iterator) == [1]
