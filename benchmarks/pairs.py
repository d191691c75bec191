"""Runs the two sides of a comparison in alternating order, and prints medians with their ranges."""

import argparse
from collections.abc import Callable, Sequence
from statistics import median
from typing import TypeVar

Result = TypeVar("Result")


def add_pairs_option(parser: argparse.ArgumentParser, default: int = 5) -> None:
    def count(text: str) -> int:
        if int(text) < 1:
            raise argparse.ArgumentTypeError("use at least one pair")
        return int(text)

    parser.add_argument("--pairs", type=count, default=default)


def alternate(count: int, sides: Sequence[str], run: Callable[[str, int], Result]) -> list[list[Result]]:
    """Call `run(side, pair)`, and return each side's results. The order alternates, so that a drift favours neither."""
    results: dict[str, list[Result]] = {side: [] for side in sides}
    for pair in range(count):
        order = reversed(sides) if pair % 2 else sides
        for side in order:
            results[side].append(run(side, pair))
    return list(results.values())


def summarize(values: Sequence[float]) -> str:
    return f"{median(values):.3f} ({min(values):.3f} to {max(values):.3f})"


def print_heading(count: int, sides: Sequence[str]) -> None:
    title = f"median (range) of {count} pairs"
    print(f"\n{title:30}{sides[0]:32} {sides[1]:32} ratio")


def print_row(name: str, values: Sequence[float], baselines: Sequence[float]) -> None:
    """The ratio is taken within each pair. It is left out if a baseline is 0."""
    ratio = ""
    if all(baselines):
        ratio = summarize([value / baseline for value, baseline in zip(values, baselines, strict=True)])
    print(f"{name:30}{summarize(values):32} {summarize(baselines):32} {ratio}", flush=True)
