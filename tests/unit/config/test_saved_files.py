"""Files as editors save them give the same result as clean ones, or a message with the file's name and the cause."""

import os
from pathlib import Path

import pytest

from keelfs.base.credentials_file import parse_variables, read_credentials
from keelfs.base.errors import ClientError
from keelfs.base.text_files import MalformedText, read_text
from keelfs.cli.commands import key, warmup
from keelfs.client.session.tls import ClientTlsFiles
from keelfs.client.session.token_source import read_token
from keelfs.config.settings import read_settings
from keelfs.gateway.keys import read_keys
from keelfs.objects.cloud.bucket import BucketUrl
from keelfs.objects.cloud.connection import _keys_in_file
from keelfs.objects.key_source import KeySource
from keelfs.objects.object_store import ObjectStoreError
from keelfs.tls.certificates import load_certificates
from tests.kit.real.cluster import authority_in

KEYS = "AWS_ACCESS_KEY_ID=id\nAWS_SECRET_ACCESS_KEY=se#cret\n"
VARIABLES = {"AWS_ACCESS_KEY_ID": "id", "AWS_SECRET_ACCESS_KEY": "se#cret"}


def bucket_keys(path):
    return _keys_in_file(BucketUrl.of("s3://bucket"), str(path))


#: For each kind of file: the variable that names it, its text, its reader, and the expected result.
KINDS = {
    "settings": ("KEELFS_CONFIG", 'cache_size = "1GiB"\n', lambda _: read_settings().cache_size, "1GiB"),
    "volume key": ("", "ab" * 32 + "  # May\n", lambda path: KeySource(str(path)).read(), [b"\xab" * 32]),
    "token": ("", "a.b.c\n", read_token, "a.b.c"),
    "bucket keys": ("KEELFS_STORE_KEYS_FILE", KEYS, bucket_keys, VARIABLES),
    "default bucket keys": ("", KEYS, bucket_keys, VARIABLES),
    "rotated credentials": ("KEELFS_CREDENTIALS_FILE", KEYS, bucket_keys, VARIABLES),
    "credentials": ("", KEYS, read_credentials, VARIABLES),
    "list": ("", "a b\nc\n", lambda path: warmup._read_paths(str(path)), ["a b", "c"]),
    "access keys": ("", '[guest]\nsecret = "0123456789abcdef"\n', lambda path: list(read_keys(path)), ["guest"]),
}


@pytest.fixture
def path(tmp_path):
    (tmp_path / "saved").touch(0o600)
    return tmp_path / "saved"


@pytest.mark.parametrize("kind", KINDS)
def test_a_byte_order_mark_and_line_ends_change_nothing_and_utf_16_is_named(kind, path, monkeypatch):
    variable, text, read, expected = KINDS[kind]
    if variable:
        monkeypatch.setenv(variable, str(path))
    for saved in (text, f"\ufeff{text}", f"\ufeff{text}\n".replace("\n", "\r\n"), text.rstrip()):
        path.write_bytes(saved.encode())
        assert read(path) == expected
    path.write_bytes(text.encode("utf-16"))
    with pytest.raises((ClientError, ObjectStoreError), match=f"{path}.*UTF-16"):
        read(path)


def test_certificates_may_have_a_byte_order_mark(tmp_path):
    clean = (ca := authority_in(tmp_path / "ca") / "ca.crt").read_bytes()
    ca.write_bytes(b"\xef\xbb\xbf" + clean)
    assert ClientTlsFiles(ca).context().contents()[0] == clean
    assert len(load_certificates(ca)) == 1


def test_a_key_can_be_added_to_a_file_with_a_byte_order_mark(path):
    path.write_text("ab" * 32, "utf-8-sig")
    key.create(path, add=True)
    assert KeySource(str(path)).read()[1:] == [b"\xab" * 32]


def test_a_list_may_name_files_that_are_not_utf_8(path):
    (file := path.with_name(os.fsdecode(b"caf\xe9\r\n"))).touch()
    path.write_bytes(bytes(file) + b"\0")
    assert warmup._read_paths(str(path)) == [str(file)]


def test_variables_may_be_written_as_for_a_shell_or_for_aws():
    text = "[default]\n; old\nexport AWS_ACCESS_KEY_ID='id'  # May\n\n AWS_SECRET_ACCESS_KEY = se#cret \nexport A B\n"
    assert parse_variables(text) == VARIABLES


@pytest.mark.parametrize("line", ["AWS_SECRET: hush", "set AWS_SECRET=hush", '$env:AWS_SECRET="hush"', "id,hush", 'A="hush'])
def test_a_line_that_is_no_variable_is_refused_without_its_text(line):
    with pytest.raises(MalformedText, match="line 3 is not NAME=VALUE") as refusal:
        parse_variables(f"B=1\n\n{line}\n")
    assert "hush" not in str(refusal.value)


def test_an_endless_file_is_refused():
    with pytest.raises(MalformedText, match="larger than"):
        read_text("/dev/zero")


def test_settings_may_have_a_tilde_any_letter_case_and_bare_numbers(path, monkeypatch):
    monkeypatch.setenv("KEELFS_CONFIG", str(path))
    monkeypatch.setenv("HOME", "/home/ann")
    path.write_text('Cache-Dir = "~/a:~/b"\ntls_ca = "~/ca.crt"\nkey_file = "~/k"\nsquash = "Root"\nmax_sessions = 500\n')
    site = read_settings()
    assert site.cache(1).directories == (Path("/home/ann/a"), Path("/home/ann/b"))
    assert (site.tls_ca, site.key_file, site.squash, site.max_sessions) == ("/home/ann/ca.crt", "/home/ann/k", "root", "500")
    path.write_text('cache_dir = "$HOME/cache"\n')
    with pytest.raises(ClientError, match="cache_dir: variables are not expanded"):
        read_settings()
