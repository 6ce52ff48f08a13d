"""The support bundle: redaction, log tails, and the output file.

tests/system/cli/test_cli_doctor.py searches a real bundle for secrets.
"""

from __future__ import annotations

import json
import os
import stat

import pytest

from keelfs.admin.doctor import bundle
from keelfs.admin.doctor.probe import Probes
from keelfs.admin.doctor.redaction import Redactor, secrets_in
from keelfs.admin.doctor.scope import DoctorScope
from keelfs.base.errors import ClientError
from keelfs.config.settings import Settings
from tests.kit.servers.planted_secrets import PLANTED


@pytest.mark.parametrize(("secret", "text"), PLANTED, ids=range(len(PLANTED)))
def test_secrets_are_redacted_by_pattern(secret, text):
    before = f"first line.\n{text.format(secret)}\nlast line."
    assert secret in before
    for after in (Redactor(()).text(before), Redactor(()).document({"key": [before]})["key"][0]):
        assert secret not in after
        assert after.startswith("first line.\n")
        assert after.endswith("\nlast line.")


def test_redaction_keeps_urls_ids_and_paths():
    text = (
        "2026-01-01T00:00:00Z [warning] the token expired  url=keel://10.0.0.1:7420,10.0.0.2:7420/media session=12\n"
        "cluster=0b3c6d7b-1111-4222-8333-0123456789ab store=s3://bucket/media?endpoint=https://s3.example.org\n"
        "/var/lib/keelfs/Projects/some-long-directory-name/2026/checkpoints/chunks/0/12/12345_0_4194304"
    )
    assert Redactor(()).text(text) == text


@pytest.mark.parametrize("later", ["", "client=-----END PRIVATE KEY-----"])
def test_a_client_name_that_mimics_a_private_key_does_not_get_other_lines_redacted(later):
    others = "2026-01-01 [warning] refused client=eve.\n" * 2
    assert others in Redactor(()).text(f"session opened client=-----BEGIN PRIVATE KEY-----\n{others}{later}")


def test_a_known_secret_is_redacted_in_every_encoding():
    variables = {"MY_PASSWORD": 'a/b"c', "KEELFS_TLS_KEY": "/k.key", "KEELFS_TOKEN_FILE": "/t.jwt", "x": "http://u:p%40ss@h"}
    secrets = secrets_in(variables.items())
    assert secrets == {'a/b"c', "p%40ss", "p@ss"}
    assert Redactor(secrets).text('a/b"c a%2Fb%22c a/b\\"c p@ss') == " ".join(["[redacted]"] * 4)


@pytest.mark.full
@pytest.mark.parametrize("word", ["a", "token", "://a:", "eyJ", "secret='\\", "-----BEGIN ", "-----BEGIN PRIVATE KEY-----"])
def test_hostile_text_does_not_stall_redaction(word):
    """A quadratic pattern would run into pytest's time limit."""
    assert Redactor(()).text(word * (bundle.TAIL_BYTES // len(word)))


def test_logs_are_truncated_and_escaped_and_links_are_not_followed(tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", "")
    names = ("long.log", "link.log", "hard.log", "pipe.log", "absent.log")
    long, link, hard, pipe, _ = logs = tuple(tmp_path / name for name in names)
    end = "half-a-line\nkeytail==\n-----END PRIVATE KEY-----\n\x1b[2Jend\n"
    long.write_text("beginning\n" + end + ".\n" * ((bundle.TAIL_BYTES - len(end)) // 2 + 2))
    (tmp_path / "shadow").write_text("private")
    link.symlink_to(long)
    hard.hardlink_to(tmp_path / "shadow")
    os.mkfifo(pipe)
    files = bundle.collect(Probes(60), DoctorScope(logs=logs), {}, {})
    assert [name for name in files if name.startswith("logs/")] == ["logs/1-long.log"]
    assert files["logs/1-long.log"].startswith(b"[redacted]\n\\x1b[2Jend\n.\n")
    assert list(json.loads(files["manifest.json"])["missing"]) == ["logs/2-link.log", "logs/3-hard.log", "logs/4-pipe.log"]


def test_the_key_command_is_redacted(monkeypatch):
    monkeypatch.setenv("PATH", "")
    monkeypatch.setattr(bundle, "settings", lambda: Settings(key_command="curl -u ann:hunter2 https://keys.example/main"))
    files = bundle.collect(Probes(60), DoctorScope(), {}, {})
    assert json.loads(files["settings.json"])["settings"]["key_command"] == "[redacted]"


def test_the_bundle_file_is_private_and_never_written_through_a_link(tmp_path):
    bundle.write(tmp_path / "new", {"a": b"1"})
    assert stat.S_IMODE((tmp_path / "new").stat().st_mode) == 0o600
    (tmp_path / "planted").symlink_to(tmp_path / "victim")
    for name in ("planted", "new"):
        with pytest.raises(ClientError, match="is not overwritten"):
            bundle.write(tmp_path / name, {})
    assert not (tmp_path / "victim").exists()
