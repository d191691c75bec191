"""Collects the values that a restart's set-up has set differently, and that the resume *overrides* with the saved.

The user may have edited those on purpose, so zrun reports them. A value is named by its *path*, such as `main.lr`.
"""

from zrun.capture.variables import graph
from zrun.capture.variables.graph import Node


class Overrides:
    def __init__(self, changed: set[str]) -> None:
        self.changed_by_training = changed
        """The paths at which a difference from the set-up is to be expected."""
        self.entries: list[tuple[Node, str]] = []
        """For each overridden value, the saved object that holds it, and its path."""

    def note_content(self, node: Node) -> None:
        """Note that the set-up has given a list or a tensor another content, unless training explains that."""
        if node["path"] + graph.CONTENT not in self.changed_by_training:
            self.entries.append((node, node["path"].removesuffix(".(0)")))  # a storage goes by its tensor's path
