"""Which exits a command has chosen. The exceptions are those of the real parsers."""

import argparse
import sys

import click
import pytest

from zrun.watch.errors.own_exit import is_chosen
from zrun.watch.errors.report import exception_chain, exit_code_of


def in_handler(status):
    try:
        1 / 0  # noqa: B018
    except ZeroDivisionError:
        sys.exit(status)


def exits_again():
    try:
        sys.exit(3)
    except SystemExit as end:
        sys.exit(end.code)


def argparse_refuses():
    parser = argparse.ArgumentParser()
    parser.add_argument("--lr", type=float)
    parser.parse_args(["--lr", "fast"])


@click.command()
@click.option("--lr", type=float, default=1.0)
def tool(lr):
    click.get_current_context().exit(3)


def as_typer(work):
    try:
        work()
    except click.exceptions.Exit as end:
        sys.exit(end.exit_code)


def gives_up():
    raise click.exceptions.Exit(1)


def gives_up_in_handler():
    try:
        1 / 0  # noqa: B018
    except ZeroDivisionError:
        gives_up()


@pytest.mark.parametrize(
    ("script", "has_stepped", "expected"),
    [
        (lambda: sys.exit(3), True, True),
        (lambda: sys.exit("too low"), True, True),
        (exits_again, True, True),
        (lambda: tool([]), True, True),
        (argparse_refuses, False, True),
        (lambda: tool(["--lr", "fast"]), False, True),
        (lambda: in_handler(1), False, False),
        (lambda: in_handler(2), True, False),
        (lambda: as_typer(gives_up), True, True),
        (lambda: as_typer(gives_up_in_handler), True, False),
        (lambda: 1 / 0, True, False),
    ],
)
def test_exits(script, has_stepped, expected):
    with pytest.raises((SystemExit, ZeroDivisionError)) as raised:
        script()
    assert is_chosen(exception_chain(raised.value), exit_code_of(raised.value), has_stepped=has_stepped) == expected
