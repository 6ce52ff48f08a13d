"""The feature of the pair tests that binds grants to directories."""

from __future__ import annotations

import os
import uuid

from tests.pairs.place import Check, Place


def former_tenants(place: Place) -> Check:
    """Grant two directories that may still be in a journal, and replace one. Only the other keeps its grant."""
    stage, identity = place.stage, f"t{uuid.uuid4().hex[:20]}"
    for directory in ("stays", "goes"):
        (place.here / directory).mkdir()
        stage.run("grant", "add", identity, os.path.join(stage.cluster.url, stage.directory, place.name, directory))
    (place.here / "next").mkdir()
    (place.here / "next").rename(place.here / "goes")

    def check(place: Place) -> None:
        assert os.listdir(place.there / "goes") == []  # also makes the journal arrive
        listed = stage.json("grant", "show", identity, stage.cluster.address)["grants"]
        assert {os.path.basename(grant["path"]): grant["missing"] for grant in listed} == {"goes": "gone", "stays": ""}

    return check
