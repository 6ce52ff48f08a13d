"""Which failures to sync a directory are errors. tests/unit/objects/test_durable_names.py checks what is synced, and when."""

from __future__ import annotations

import errno
import os
from pathlib import Path
from unittest import mock

import pytest

from keelfs.base.directory_syncs import make_directory


@pytest.mark.parametrize(("number", "is_tolerated"), [(errno.EINVAL, True), (errno.EACCES, True), (errno.EIO, False)])
@pytest.mark.parametrize("strict", [False, True])
def test_a_failed_parent_sync_is_tolerated_only_if_harmless_and_not_strict(
    tmp_path: Path, number: int, is_tolerated: bool, strict: bool
) -> None:
    with mock.patch.object(os, "fsync", side_effect=OSError(number, "refused")):
        if is_tolerated and not strict:
            make_directory(tmp_path / "a" / "b")
            assert (tmp_path / "a" / "b").is_dir()
        else:
            with pytest.raises(OSError, match="refused"):
                make_directory(tmp_path / "a" / "b", strict=strict)
