"""The store timeout and the bandwidth limits reach the data path, however a client is started."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest
from typer.testing import CliRunner

from keelfs.api.options import config_of
from keelfs.cli.main import make_app
from keelfs.cli.mount_helper import translate
from keelfs.client.blocks.settings import StoreLimits
from keelfs.config.settings import override
from keelfs.csi.mount_options import CsiMountOptions

URL = "keel://127.0.0.1:1/vol"
FLAGS = ["--store-timeout=90s", "--upload-limit=1MiB", "--download-limit=2MiB"]
LIMITS = StoreLimits(90, 1 << 20, 2 << 20)


class Reached(BaseException):
    """Raised to stop a command and pass its configuration to the test."""


@pytest.fixture(autouse=True)
def no_overrides() -> Iterator[None]:
    yield
    override({})


@pytest.mark.parametrize(
    ("words", "consumer"),
    [
        (["mount", URL, "/nowhere", *FLAGS], "keelfs.cli.commands.mount._serve_with_record"),
        (["import", "s3://bucket?region=r", URL, *FLAGS], "keelfs.transfer.running._connect_and_run"),
        (["export", URL, "s3://bucket?region=r", *FLAGS], "keelfs.transfer.running._connect_and_run"),
        (["gateway", "s3", URL, "--keys=k", "--listen=127.0.0.1:0", *FLAGS], "keelfs.gateway.running._assemble"),
        (["client", "cache", URL, "--cache-group=g", FLAGS[2]], "keelfs.client.cache_member.serve"),
    ],
)
def test_each_command_passes_on_its_store_options(monkeypatch: pytest.MonkeyPatch, words: list[str], consumer: str) -> None:
    def reached(*arguments: Any, **kwargs: Any) -> None:
        raise Reached(*(argument.store for argument in arguments if hasattr(argument, "store")))

    monkeypatch.setattr(consumer, reached)
    monkeypatch.setattr("logging.basicConfig", lambda **_: None)
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "id")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "secret")
    with pytest.raises(Reached) as caught:
        CliRunner().invoke(make_app(words), words, catch_exceptions=False)
    assert caught.value.args == (LIMITS if FLAGS[0] in words else StoreLimits(download_bytes_per_s=2 << 20),)


def test_the_options_of_the_python_api_override_the_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    assert config_of(URL, {}).store == StoreLimits()
    monkeypatch.setenv("KEELFS_UPLOAD_LIMIT", "1MiB")
    monkeypatch.setenv("KEELFS_STORE_TIMEOUT", "1h")
    assert config_of(URL, {"store_timeout": 90, "download_limit": "2MiB"}).store == LIMITS


@pytest.mark.parametrize(("name", "value"), [("store_timeout", 0), ("store_timeout", "soon"), ("upload_limit", "1Gbit")])
def test_the_error_for_an_invalid_value_names_the_option(name: str, value: object) -> None:
    with pytest.raises(ValueError, match=name):
        config_of(URL, {name: value})


def test_a_small_bandwidth_limit_needs_a_unit() -> None:
    with pytest.raises(ValueError, match="download_limit: 800 would be bytes; add a unit"):
        config_of(URL, {"download_limit": "800"})
    assert config_of(URL, {"store_timeout": 90, "upload_limit": 1 << 20, "download_limit": 2 << 20}).store == LIMITS


def test_fstab_and_kubernetes_translate_the_store_options_alike() -> None:
    options = "store_timeout=90s,upload_limit=1MiB,download_limit=2MiB"
    assert translate(options).arguments == CsiMountOptions.parse([options]).arguments() == FLAGS
