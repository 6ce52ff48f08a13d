"""Options such as --tls-ca override the settings of this process, and leave its environment alone."""

from __future__ import annotations

import os
from collections.abc import Iterator

import pytest

from keelfs.cli.credentials import KeyOptions, TlsOptions
from keelfs.config.settings import override, overriding_environment, settings, token_environment


@pytest.fixture(autouse=True)
def _no_overrides_afterwards() -> Iterator[None]:
    yield
    override({})


def test_options_override_the_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("KEELFS_TLS_CA", "KEELFS_KEY", "KEELFS_KEY_FILE"):
        monkeypatch.setenv(name, "/of-the-environment")
    monkeypatch.setattr("keelfs.config.settings.forbid_core_dumps", lambda: None)
    before = dict(os.environ)
    override(TlsOptions(tls_ca="/ca.crt", insecure=True).overrides() | KeyOptions(key_command="print-key").overrides())
    assert (settings().tls_ca, str(settings().key_source())) == ("/ca.crt", "the output of the key command")
    assert dict(os.environ) == before


def test_a_token_reaches_a_child_only_through_its_environment() -> None:
    override({"token": "secret"})
    assert settings().has_token()
    assert token_environment() == {"KEELFS_TOKEN": "secret"}


def test_a_key_command_reaches_a_child_through_its_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("KEELFS_KEY", "KEELFS_KEY_FILE"):
        monkeypatch.setenv(name, "/of-the-environment")
    monkeypatch.setattr("keelfs.config.settings.forbid_core_dumps", lambda: None)
    override(TlsOptions(tls_ca="/ca.crt", insecure=True).overrides() | KeyOptions(key_command="print-key").overrides())
    for name, value in overriding_environment().items():
        if value is None:
            monkeypatch.delenv(name)
        else:
            monkeypatch.setenv(name, value)
    override({})  # as in the child
    child = settings()
    assert (child.tls_ca, child.insecure, str(child.key_source())) == ("/ca.crt", True, "the output of the key command")
