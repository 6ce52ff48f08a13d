"""Builds the message of a run."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from keelfs.protos import meta_pb2 as pb


def run_of_files(files: Iterable[Any]) -> pb.Run:
    """A run that creates these files, each a CreateFile or its fields."""
    return pb.Run(steps=[pb.Request(create_file=file) for file in files])


def files_of(run: pb.Run) -> list[pb.CreateFile]:
    return [step.create_file for step in run.steps if step.HasField("create_file")]
