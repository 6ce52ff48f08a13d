"""Commands work for a user who has no home directory."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import Mock

import pytest

from keelfs.config import own_certificates
from keelfs.config.settings import config_file


def test_a_user_without_a_home_has_no_settings_or_certificates_of_their_own(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("HOME", "KEELFS_CONFIG"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr("pwd.getpwuid", Mock(side_effect=KeyError))
    assert config_file() in (None, Path("/etc/keelfs/keelfs.toml"))
    assert not own_certificates.authority().exists()
