"""The support bundle: a tar.gz of findings, status replies and log tails.

Only the items listed in this module are collected: no keys, tokens or credential files, and no environment variables except
`_VARIABLES`. Everything then passes through the Redactor.
"""

from __future__ import annotations

import contextlib
import glob
import importlib.metadata
import io
import json
import os
import platform
import re
import shutil
import stat
import subprocess
import tarfile
import tempfile
import time
from collections.abc import Mapping
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import Any, Final

from google.protobuf.json_format import MessageToDict
from google.protobuf.message import Message

from keelfs import __version__
from keelfs.admin.doctor.facts import Descriptors, Unknown
from keelfs.admin.doctor.probe import Probe, Probes
from keelfs.admin.doctor.probes.mount import served_at
from keelfs.admin.doctor.redaction import REDACTED, Redactor, secrets_in
from keelfs.admin.doctor.scope import DoctorScope
from keelfs.admin.node import node_settings
from keelfs.base.credentials_file import CREDENTIALS_VARIABLE, parse_variables
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.base.printable import plain
from keelfs.base.process_ids import proc_path
from keelfs.base.text_files import read_text
from keelfs.config.mounted import log_path
from keelfs.config.settings import settings
from keelfs.config.user_home import user_home
from keelfs.objects.object_store import KEYS_FOLDERS, KEYS_VARIABLE

CONTENTS_NOTICE: Final = (
    "It contains no file data, and secrets were removed. It does contain names: of hosts, addresses, users' certificates, "
    "volumes, buckets and local paths, and of files and directories that appear in logs or in the cluster's activity. "
    "Look through it before you send it."
)
FOLDER: Final = "keelfs-doctor"
TAIL_BYTES: Final = 512 << 10  # per log
_LOGS_MAX: Final = 32
_AWS_FILE_BYTES_MAX: Final = 256 << 10
_JOURNAL: Final = ("journalctl", "--no-pager", "--quiet", "--output=short-iso", "--lines=2000", "--unit=keelfs*")
_PACKAGES: Final = ("boto3", "botocore", "crc32c", "cryptography", "grpcio", "lmdb", "obstore", "protobuf", "pyfuse3", "uvloop")
_VARIABLES: Final = (
    *("AWS_REGION", "AWS_DEFAULT_REGION", "AWS_PROFILE", "AWS_ENDPOINT_URL", "AWS_CA_BUNDLE"),
    *("GOOGLE_CLOUD_PROJECT", "AZURE_CLIENT_ID", "AZURE_TENANT_ID", KEYS_VARIABLE, CREDENTIALS_VARIABLE),
    *("KEELFS_CONFIG", "KEELFS_STATISTICS", "http_proxy", "https_proxy", "no_proxy", "HTTP_PROXY", "HTTPS_PROXY", "NO_PROXY"),
)


def collect(probes: Probes, scope: DoctorScope, findings: object, replies: Mapping[str, Probe[Message]]) -> dict[str, bytes]:
    """Return the redacted files of the bundle, by name. The manifest gives the reason for each missing file."""
    pids = [observation.fact.pid for observation in probes.observations() if isinstance(observation.fact, Descriptors)]
    secrets_probe = probes.start(partial(_external_secrets, pids))
    parts: dict[str, Probe[Any]] = {
        "versions.json": probes.start(_versions, steps=2),
        "settings.json": probes.start(partial(_settings, scope), steps=2),
        **{f"states/{_safe_file_name(name)}.json": reply for name, reply in replies.items()},
        "logs/journal.log": probes.start(partial(_journal, probes.limit_s), steps=2),
    }
    logs = [*scope.logs, *(log_path(served_at(mount)) for mount in scope.mounts)]
    sources = {f"logs/{number}-{_safe_file_name(path.name)}": path for number, path in enumerate(dict.fromkeys(logs), 1)}
    parts |= {name: probes.start(partial(_log, path), steps=2) for name, path in list(sources.items())[:_LOGS_MAX]}
    external_secrets = secrets_probe.result()
    redactor = Redactor(secrets_in(os.environ.items()) | (set() if isinstance(external_secrets, Unknown) else external_secrets))
    files = {"findings.json": _encoded(findings, redactor)}
    missing = {}
    for name, part in parts.items():
        if isinstance(content := part.result(), Unknown):
            missing[name] = content.reason
        elif content is not None:
            files[name] = _encoded(content, redactor)
    entries = [{"name": name, "bytes": len(data), "source": str(sources.get(name, ""))} for name, data in files.items()]
    manifest = {"format": 1, "created_s": int(time.time()), "contains": CONTENTS_NOTICE, "files": entries, "missing": missing}
    return {"manifest.json": _encoded(manifest, redactor), **files}


def _encoded(content: Any, redactor: Redactor) -> bytes:
    """Redact a log, a protobuf message or a JSON document, and encode it as a file."""
    if isinstance(content, str):
        return "\n".join(plain(line, keep="\t") for line in redactor.text(content).split("\n")).encode()
    if not isinstance(content, dict):
        content = MessageToDict(content, preserving_proto_field_name=True)
    return json.dumps(redactor.document(content), indent=2).encode() + b"\n"


def _safe_file_name(name: str) -> str:
    return re.sub(r"[^\w.-]", "_", name, flags=re.ASCII)[:80]


def _versions() -> dict[str, Any]:
    versions = {"keelfs": __version__, "python": platform.python_version(), "platform": platform.platform()}
    for name in _PACKAGES:
        with contextlib.suppress(importlib.metadata.PackageNotFoundError):
            versions[name] = importlib.metadata.version(name)
    return versions


def _settings(scope: DoctorScope) -> dict[str, Any]:
    nodes = {}
    for directory in scope.directories:
        with contextlib.suppress(ClientError):  # the findings already report this error
            if (node := node_settings.read(directory.path)) is not None:
                nodes[str(directory.path)] = asdict(node)
    site_settings = asdict(settings())
    site_settings["key_command"] = site_settings["key_command"] and REDACTED  # it may hold the password of a key service
    return {
        "settings": site_settings,
        "environment": {name: os.environ[name] for name in _VARIABLES if name in os.environ},
        "nodes": nodes,
        "mounts": {str(mount.mountpoint): mount.source for mount in scope.mounts},
    }


def _external_secrets(pids: list[int]) -> set[str]:
    """Return the secrets in the environments of the processes `pids`, and in this user's credential files."""
    lines = []
    for pid in pids:
        with contextlib.suppress(OSError):
            lines += os.fsdecode(proc_path(pid, "environ").read_bytes()).split("\0")
    defaults = (("AWS_SHARED_CREDENTIALS_FILE", "credentials"), ("AWS_CONFIG_FILE", "config"), (KEYS_VARIABLE, ""))
    bucket_key_files = [path for folder in KEYS_FOLDERS for path in glob.glob(f"{os.path.expanduser(folder)}/*.env")]
    credential_files = [os.environ.get(variable) or user_home() / ".aws" / name for variable, name in defaults]
    for path in (*credential_files, *bucket_key_files):
        with contextlib.suppress(OSError):
            text = read_text(path, _AWS_FILE_BYTES_MAX, errors="surrogateescape")
            lines += text.splitlines()  # AWS's own files, and those that the parser refuses
            lines += map("=".join, parse_variables(text).items())
    return secrets_in(line.partition("=")[::2] for line in lines)


def _log(path: Path) -> str | Unknown | None:
    """Return the tail of a log, or None if it does not exist.

    Links are refused, because root may be reading another user's directory.
    """
    try:
        descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC)
    except FileNotFoundError:
        return None
    try:
        info = os.fstat(descriptor)
        return _tail(descriptor) if stat.S_ISREG(info.st_mode) and info.st_nlink == 1 else Unknown("it is not a plain file")
    finally:
        os.close(descriptor)


def _journal(limit_s: float) -> str | Unknown | None:
    if shutil.which(_JOURNAL[0]) is None:
        return None
    with tempfile.TemporaryFile() as output:
        try:
            subprocess.run(_JOURNAL, stdout=output, stderr=subprocess.DEVNULL, timeout=limit_s, check=False)
        except subprocess.TimeoutExpired:
            return Unknown(f"journalctl took more than {limit_s:g} s")
        return _tail(output.fileno()) or None


def _tail(descriptor: int) -> str:
    """Return the tail of a file, starting at a line boundary, because a truncated secret might escape redaction."""
    start = max(os.fstat(descriptor).st_size - TAIL_BYTES, 0)
    data = os.pread(descriptor, TAIL_BYTES, start)
    return (data.partition(b"\n")[2] if start else data).decode(errors="replace")


def write(path: Path, files: Mapping[str, bytes]) -> None:
    """Create the archive, readable only by its owner. Raises ClientError on failure, or if `path` exists (even as a link)."""
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w:gz") as archive:
        for name, data in files.items():
            member = tarfile.TarInfo(f"{FOLDER}/{name}")
            member.size, member.mode, member.mtime = len(data), 0o600, int(time.time())
            archive.addfile(member, io.BytesIO(data))
    try:
        with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600), "wb") as file:
            file.write(buffer.getvalue())
    except FileExistsError:
        raise ClientError(f"{path} exists, and is not overwritten; name another file", exit_code=ExitCode.USAGE) from None
    except OSError as error:
        raise ClientError(f"cannot write {path}: {error.strerror}; name another file") from error
