"""Options for a volume's settings. They are separate from shared_options.py because they import object store code."""

from __future__ import annotations

from typing import Annotated

import typer

from keelfs.objects.volume_settings import DataAccess, Durability

DataAccessOption = Annotated[
    DataAccess | None,
    typer.Option(case_sensitive=False, help="How mounts reach a bucket: with their own keys, or with URLs from the server."),
]
DurabilityOption = Annotated[
    Durability | None,
    typer.Option(case_sensitive=False, help="Impose this mount option on all mounts; async = each mount chooses."),
]
