"""A misspelled or empty setting is refused, because ignoring it could leave data with less protection."""

from __future__ import annotations

import os
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from typer.testing import CliRunner

from keelfs.admin.stores.location import require_usable
from keelfs.api.options import config_of
from keelfs.base import spelling
from keelfs.base.errors import ClientError
from keelfs.cli import mount_helper
from keelfs.cli.main import make_app
from keelfs.config import settings
from keelfs.csi.secret import Secret
from keelfs.fsspec.filesystem import KeelFileSystem

URL = "keel://127.0.0.1:1/main"
NEAR_MISSES = {
    "KEY_FILE": "KEELFS_KEYFILE KEELFS-KEY-FILE keelfs_key_file KEELFS__KEY_FILE KEELFS_KEY_FIEL "
    "KEELFS_FILE_KEY KEELFS_KEY_PATH "
    "KEELFSKEY_FILE KEEL_FS_KEY_FILE KELFS_KEY_FILE KEEFLS_KEYFILE KEELFSS_KEY_FILE KEEL_KEY_FILE KEELFS_ENCRYPTION_KEY_FILE",
    "KEY": "KEELFS_KEYS KEELFS_ENCRYPTION_KEY KEELFS_VOLUME_KEY KEELF_KEY",
    "KEY_COMMAND": "KEELFS_KEY_CMD KEELFS_KEY_COMAND",
    "TOKEN_FILE": "KEELFS_TOKENFILE KEELFS_TOKN_FILE",
    "TLS_CA": "KEELFS_CA KEELFS_TLS_CA_FILE KEELFS_SSL_CA",
    "CONFIG": "KEELFS_CONFIG_FILE KEELFS_CONFG",
    "CACHE_SIZE": "KEELFS_CACHE_SISE",
}


@pytest.fixture(autouse=True)
def own_settings() -> Iterator[None]:
    settings.override({})
    yield
    settings.override({})


def test_a_near_miss_names_the_right_variable() -> None:
    for right, wrong_names in NEAR_MISSES.items():
        for wrong in wrong_names.split():
            with pytest.raises(ClientError, match=rf"'{wrong}'; did you mean KEELFS_{right}\?"):
                spelling.require_spelled_variables({wrong: "value"})


def test_the_variables_of_services_of_other_programs_and_of_this_repository_are_accepted() -> None:
    assert {name.upper() for name in settings.DEFAULTS} <= set(spelling.VARIABLES)
    ends = [
        "SERVICE_HOST",
        "SERVICE_PORT",
        "SERVICE_PORT_ADMIN",
        "PORT",
        "PORT_7420_TCP",
        "PORT_53_UDP_PROTO",
        "PORT_80_TCP_ADDR",
    ]
    services = ["KEELFS", "KEELFS_S3", *(f"KEELFS_{name}" for name in spelling.VARIABLES)]
    others = ["KEELFS_URL", "KEELFS_VERSION", "KEELFS_FOLDER", "KEELFS_ACCESS_KEY", "KEEL_LOG_LEVEL", "KEY_FILE", "LESSKEY"]
    root = Path(__file__).parents[3]
    words = ["grep", "-rohIE", r"\bKEELFS_[A-Z_]*[A-Z]\b", "tests", "packaging", "bench", "jepsen", ".ci", "Makefile"]
    ours = subprocess.run([*words, f"--exclude={Path(__file__).name}"], cwd=root, capture_output=True, text=True, check=True)
    names = [*(f"{service}_{end}" for service in services for end in ends), *others, *ours.stdout.split()]
    spelling.require_spelled_variables(dict.fromkeys(names, "value"))


def test_every_entry_point_refuses_a_near_miss(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "environ", dict(os.environ))
    (credentials := tmp_path / "credentials").touch(0o600)
    credentials.write_text("KEELFS_KEYFILE=/etc/key\n")
    with pytest.raises(ClientError, match="KEELFS_KEY_FILE"):
        mount_helper.run([URL, str(tmp_path), "-f", "-o", f"credentials={credentials}"])
    for words in (["format", URL, "--store", f"file://{tmp_path}/store"], ["server", "--data", f"{tmp_path}/data"]):
        assert "KEELFS_KEY_FILE" in str(CliRunner().invoke(make_app(words), words).exception)
    assert os.listdir(tmp_path) == ["credentials"]
    with pytest.raises(ValueError, match="KEELFS_KEY_FILE"):
        config_of(URL, {})


@pytest.mark.parametrize("option", ["--token-file", "--tls-cert", "--tls-ca", "--key-file"])
def test_an_empty_option_does_not_select_other_credentials(option: str, tmp_path: Path) -> None:
    words = ["mount", URL, str(tmp_path / "missing"), f"{option}="]
    assert f"{option} is empty" in CliRunner().invoke(make_app(words), words).output


def test_an_empty_variable_does_not_select_other_credentials(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(settings.own_certificates, "remembered", lambda _: "an administrator's certificate")
    for name in ("CA", "CERT", "KEY"):
        monkeypatch.setenv(f"KEELFS_TLS_{name}", "")
    assert settings.read_settings().tls_files(["127.0.0.1:1"]) is None
    monkeypatch.setenv("KEELFS_TOKEN_FILE", "")
    with pytest.raises(ClientError, match="KEELFS_TOKEN_FILE"):
        settings.read_settings().token()


def test_not_even_a_sloppy_mount_ignores_a_protective_option() -> None:
    for option in (
        "keyfile=/k",
        "token-file=/t",
        "token_file",
        "token_file=",
        "credentials=",
        "readonly",
        "root_squash",
        "nosuit",
    ):
        with pytest.raises(ClientError, match=r"did you mean|needs a value"):
            mount_helper.translate(option, sloppy=True)
    assert mount_helper.translate("vers=4,soft,nolock,nosuid", sloppy=True).arguments == ["-o", "nosuid"]


def test_misspelled_or_empty_keys_of_secrets_stores_and_fsspec_are_refused() -> None:
    for name in ("volume_key", "volume-key", "volumeKey", "encryption.key"):
        with pytest.raises(ClientError, match=re.escape("did you mean volume.key")):
            Secret.parse({"servers": "meta", "insecure": "true", name: "00" * 32})
    for query in ("kms_key=", "sse=AES256&sse=", "endpoint="):
        with pytest.raises(ClientError, match="is empty"):
            require_usable(f"s3://bucket?{query}")
    for name in ("KEY_FILE", "key_path", "ReadOnly"):
        with pytest.raises(ValueError, match="did you mean"):
            KeelFileSystem(**{name: "value"})
