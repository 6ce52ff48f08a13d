"""Probes of certificates, keys and tokens. A key is never read."""

from __future__ import annotations

import stat
import time
from functools import partial
from typing import TYPE_CHECKING

from keelfs.admin.doctor import facts
from keelfs.client.session.token_source import read_token
from keelfs.metaserver.access import tokens
from keelfs.tls.certificates import alternative_names, common_name, issued_by, load_certificates, principals

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

    from cryptography.x509 import Certificate

    from keelfs.admin.doctor.probe import Probes


def observe_files(probes: Probes, ca: Path, cert: Path, key: Path) -> None:
    probes.observe(facts.CertificateFacts, cert, lambda: certificate(load_certificates(cert), ca))
    probes.observe(facts.KeyFile, key, partial(_key_file, key))


def observe_token_file(probes: Probes, path: Path) -> None:
    probes.observe(facts.TokenFacts, path, lambda: token(read_token(path)))
    probes.observe(facts.KeyFile, path, partial(_key_file, path))


def certificate(chain: Sequence[Certificate], ca: Path) -> facts.CertificateFacts:
    """Return the facts about the first certificate in `chain`; the others are intermediates. Raises CertificateError."""
    leaf = chain[0]
    issuers = [issuer for issuer in (*load_certificates(ca), *chain[1:]) if issued_by(leaf, (issuer,))]
    issuer_expires = max((issuer.not_valid_after_utc for issuer in issuers), default=leaf.not_valid_after_utc)
    expires = min(leaf.not_valid_after_utc, issuer_expires)
    hosts, uris = alternative_names(leaf)
    return facts.CertificateFacts(
        owner=" and ".join(map(str, principals(uris))) or common_name(leaf.subject),
        ca=common_name(leaf.issuer),
        starts_s=int(leaf.not_valid_before_utc.timestamp()),
        expires_s=int(expires.timestamp()),
        now_s=time.time(),
        is_trusted=bool(issuers),
        hosts=hosts,
    )


def token(text: str) -> facts.TokenFacts:
    """Return the facts about a token. Raises Denied."""
    parsed = tokens.parse(text)
    return facts.TokenFacts(parsed.identity, parsed.starts_s, parsed.expires_s, time.time())


def _key_file(path: Path) -> facts.KeyFile:
    return facts.KeyFile(str(path), stat.S_IMODE(path.stat().st_mode))
