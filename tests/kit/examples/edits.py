"""The changes whose history the users' guide shows, each with its user."""

from __future__ import annotations

from typing import Final

EDITS: Final = (
    ("carol", "echo 'rate: 1' > train.yaml"),
    ("bob", "echo 'epochs: 3' >> train.yaml"),
    ("carol", "echo 'rate: 2' > train.new; mv train.new train.yaml"),
)
