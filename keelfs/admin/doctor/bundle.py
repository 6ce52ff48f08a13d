"""The support bundle: a tar.gz of findings, states and the ends of logs.

Only what this module names is collected: no key, token, or file of credentials, and of the environment only `_VARIABLES`.
Everything then passes through the Redactor.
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
from keelfs.base.credentials_file import CREDENTIALS_VARIABLE
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.base.printable import plain
from keelfs.config.mounted import log_path
from keelfs.config.settings import settings
from keelfs.config.user_home import user_home
from keelfs.objects.object_store import KEYS_FOLDERS, KEYS_VARIABLE

CONTAINS: Final = (
    "It contains no file data, and secrets were removed. It does contain names: of hosts, addresses, users' certificates, "
    "volumes, buckets and local paths, and of files and directories that appear in logs or in the cluster's activity. "
    "Look through it before you send it."
)
FOLDER: Final = "keelfs-doctor"
TAIL_BYTES: Final = 512 << 10  # of each log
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
    """The files of the bundle, redacted, by name. The manifest says why a file is missing."""
    pids = [seen.fact.pid for seen in probes.observations() if isinstance(seen.fact, Descriptors)]
    known = probes.start(partial(_secrets_of_others, pids))
    parts: dict[str, Probe[Any]] = {
        "versions.json": probes.start(_versions, steps=2),
        "settings.json": probes.start(partial(_settings, scope), steps=2),
        **{f"states/{_safe(name)}.json": reply for name, reply in replies.items()},
        "logs/journal.log": probes.start(partial(_journal, probes.limit_s), steps=2),
    }
    logs = [*scope.logs, *(log_path(served_at(mount)) for mount in scope.mounts)]
    sources = {f"logs/{number}-{_safe(path.name)}": path for number, path in enumerate(dict.fromkeys(logs), 1)}
    parts |= {name: probes.start(partial(_log, path), steps=2) for name, path in list(sources.items())[:_LOGS_MAX]}
    others = known.result()
    redactor = Redactor(secrets_in(os.environ.items()) | (set() if isinstance(others, Unknown) else others))
    files, missing = {"findings.json": _encoded(findings, redactor)}, {}
    for name, part in parts.items():
        if isinstance(found := part.result(), Unknown):
            missing[name] = found.why
        elif found is not None:
            files[name] = _encoded(found, redactor)
    listed = [{"name": name, "bytes": len(data), "source": str(sources.get(name, ""))} for name, data in files.items()]
    manifest = {"format": 1, "created_s": int(time.time()), "contains": CONTAINS, "files": listed, "missing": missing}
    return {"manifest.json": _encoded(manifest, redactor), **files}


def _encoded(content: Any, redactor: Redactor) -> bytes:
    """A log, a protobuf message or a JSON document."""
    if isinstance(content, str):
        return "\n".join(plain(line, keep="\t") for line in redactor.text(content).split("\n")).encode()
    if not isinstance(content, dict):
        content = MessageToDict(content, preserving_proto_field_name=True)
    return json.dumps(redactor.document(content), indent=2).encode() + b"\n"


def _safe(name: str) -> str:
    return re.sub(r"[^\w.-]", "_", name, flags=re.ASCII)[:80]


def _versions() -> dict[str, Any]:
    found = {"keelfs": __version__, "python": platform.python_version(), "platform": platform.platform()}
    for name in _PACKAGES:
        with contextlib.suppress(importlib.metadata.PackageNotFoundError):
            found[name] = importlib.metadata.version(name)
    return found


def _settings(scope: DoctorScope) -> dict[str, Any]:
    nodes = {}
    for directory in scope.directories:
        with contextlib.suppress(ClientError):  # the findings say why
            if (node := node_settings.read(directory.path)) is not None:
                nodes[str(directory.path)] = asdict(node)
    own = asdict(settings())
    own["key_command"] = own["key_command"] and REDACTED  # it may hold the password of a key service
    return {
        "settings": own,
        "environment": {name: os.environ[name] for name in _VARIABLES if name in os.environ},
        "nodes": nodes,
        "mounts": {str(mount.mountpoint): mount.source for mount in scope.mounts},
    }


def _secrets_of_others(pids: list[int]) -> set[str]:
    """The secrets in the environments of the processes whose logs are collected, and in this user's files of keys."""
    lines = []
    for pid in pids:
        with contextlib.suppress(OSError):
            lines += os.fsdecode(Path(f"/proc/{pid}/environ").read_bytes()).split("\0")
    named = (("AWS_SHARED_CREDENTIALS_FILE", "credentials"), ("AWS_CONFIG_FILE", "config"), (KEYS_VARIABLE, ""))
    of_buckets = [path for folder in KEYS_FOLDERS for path in glob.glob(f"{os.path.expanduser(folder)}/*.env")]
    for path in (*(os.environ.get(variable) or user_home() / ".aws" / name for variable, name in named), *of_buckets):
        with contextlib.suppress(OSError), open(path, "rb") as file:
            lines += os.fsdecode(file.read(_AWS_FILE_BYTES_MAX)).splitlines()
    return secrets_in(line.partition("=")[::2] for line in lines)


def _log(path: Path) -> str | Unknown | None:
    """The tail of a log; None if it does not exist. Follows no link: root may be reading another user's directory."""
    try:
        descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC)
    except FileNotFoundError:
        return None
    try:
        found = os.fstat(descriptor)
        return _tail(descriptor) if stat.S_ISREG(found.st_mode) and found.st_nlink == 1 else Unknown("it is not a plain file")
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
    """The end of a file, in whole lines only: half a secret might not be recognised."""
    start = max(os.fstat(descriptor).st_size - TAIL_BYTES, 0)
    data = os.pread(descriptor, TAIL_BYTES, start)
    return (data.partition(b"\n")[2] if start else data).decode(errors="replace")


def write(path: Path, files: Mapping[str, bytes]) -> None:
    """Create the archive, which only its owner can read. Raises ClientError, also if the name exists, even as a link."""
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w:gz") as archive:
        for name, data in files.items():
            member = tarfile.TarInfo(f"{FOLDER}/{name}")
            member.size, member.mode, member.mtime = len(data), 0o600, int(time.time())
            archive.addfile(member, io.BytesIO(data))
    try:
        with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600), "wb") as file:
            file.write(packed.getvalue())
    except FileExistsError:
        raise ClientError(f"{path} exists, and is not overwritten; name another file", exit_code=ExitCode.USAGE) from None
    except OSError as error:
        raise ClientError(f"cannot write {path}: {error.strerror}; name another file") from error
