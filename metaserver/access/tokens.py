"""Creates and verifies tokens. A token is a JWT (RFC 7519) that a client signs with the key of its certificate.

    header    alg: ES256, typ: keelfs+jwt, x5c: the issuer's certificate, then any intermediate ones
    claims    aud: keelfs, nbf, exp, label, limit: a mount grant (core/access/grant.py)

A token proves only who has issued it. policy.py decides what it allows, from the grants of the moment. No error quotes a token.
"""

from __future__ import annotations

import base64
import datetime
import json
import re
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

import jwt
from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509.verification import PolicyBuilder, Store

from metaserver.access.caller import Caller
from metaserver.access.policy import Denied, DeniedToken
from metaserver.core.access import grant as grants
from metaserver.core.access.grant import NODE, Grant, Role
from metaserver.core.errors import FsError
from protos.framing import TOKEN_BYTES_MAX
from raft.peer import verified
from raft.peer.certificates import alternative_names, principals

if TYPE_CHECKING:
    from collections.abc import Sequence

ALGORITHM: Final = "ES256"
TYPE: Final = "keelfs+jwt"
AUDIENCE: Final = "keelfs"
LIFETIME_MAX_S: Final = 24 * 3600
SKEW_S: Final = 60  # by which the issuer's clock may be ahead
LABEL: Final = re.compile(r"[A-Za-z0-9._-]{1,64}")
_CHAIN_MAX: Final = 4
_TIME_MAX_S: Final = 2**36
_CLAIMS: Final = {"aud": str, "nbf": int, "exp": int, "label": str, "limit": dict}


@dataclass(frozen=True, slots=True)
class Token:
    """A token that was signed with the key of `chain[0]`, the certificate of `issuer`. Times are seconds since the epoch."""

    issuer: str
    label: str
    limit: Grant  # its name says whose grants apply
    starts_s: int
    expires_s: int  # no later than the certificates
    chain: tuple[x509.Certificate, ...]

    @property
    def identity(self) -> str:
        return f"{self.limit.name}/{self.label}"


def create(limit: Grant, label: str, now_s: float, ttl_s: int, chain: Sequence[x509.Certificate], key_pem: bytes) -> str:
    """Sign a token. Raises Denied if no server would accept it."""
    header = {"typ": TYPE, "x5c": [base64.b64encode(one.public_bytes(Encoding.DER)).decode() for one in chain]}
    claims = {"aud": AUDIENCE, "nbf": int(now_s), "exp": int(now_s) + ttl_s, "label": label, "limit": grants.to_fields(limit)}
    try:
        text = jwt.encode(claims, key_pem, ALGORITHM, header)
    except (jwt.PyJWTError, ValueError, TypeError, UnsupportedAlgorithm) as error:
        raise Denied("only a P-256 key can sign a token; `keelfs certs client` creates a certificate with one") from error
    parse(text)
    return text


def parse(text: str) -> Token:
    """Check the form and the signature, but neither the CA nor the time. Raises Denied."""
    if len(text) > TOKEN_BYTES_MAX:
        raise _invalid(f"it is longer than {TOKEN_BYTES_MAX} bytes")
    try:
        chain, claims = _signed(text)
        issuers = principals(alternative_names(chain[0])[1])
        certified_s = min(int(one.not_valid_after_utc.timestamp()) for one in chain)
    except Exception as error:  # anybody can send these bytes, and the errors of the X.509 parser have no common base
        raise _invalid("it is damaged or altered, or not a KeelFS token") from error
    if len(issuers) != 1 or issuers[0].kind != "client":
        raise _invalid("it was not signed with a client certificate")
    _require_claims(claims)
    limit = _limit(claims["limit"])
    return Token(issuers[0].name, claims["label"], limit, claims["nbf"], min(claims["exp"], certified_s), chain)


def verify(text: str, authorities: frozenset[bytes], address: str, now_s: float) -> Caller:
    """The caller that shows this token from `address`. `authorities`: the trusted CAs, as DER. Raises Denied."""
    token = parse(text)
    untimely = _untimely(token, now_s)
    try:
        trusted = PolicyBuilder().store(Store(list(map(x509.load_der_x509_certificate, authorities)))).time(_time(now_s))
        trusted.build_client_verifier().verify(token.chain[0], list(token.chain[1:]))
        certificate = verified.of_certificate(token.chain[0].public_bytes(Encoding.DER), authorities)
    except Exception as error:  # as in `parse`: the library decodes some fields only now
        raise Denied(untimely) if untimely else _invalid("this cluster does not trust the certificate of its issuer") from error
    if untimely:
        raise DeniedToken(untimely, Caller(token.identity, address))
    issuer = "" if token.issuer == token.limit.name else token.issuer
    return Caller(token.identity, address, token.expires_s, token.limit, certificate=certificate, issuer=issuer)


def _untimely(token: Token, now_s: float) -> str:
    if token.expires_s <= now_s:
        return (
            f"the token expired on {_time(token.expires_s):%Y-%m-%d %H:%M:%S} UTC; create a new one with `keelfs token create`"
        )
    if token.starts_s > now_s + SKEW_S:
        return "the token is not valid yet; check the clocks of its issuer and the server"
    return ""


def _signed(text: str) -> tuple[tuple[x509.Certificate, ...], Any]:
    """The certificates and the claims. PyJWT's checks of claims are not used, because they read the clock themselves."""
    header = jwt.get_unverified_header(text)
    chain = tuple(x509.load_der_x509_certificate(base64.b64decode(one)) for one in header["x5c"][:_CHAIN_MAX])
    key = chain[0].public_key()
    if header["typ"] != TYPE or not isinstance(key, ec.EllipticCurvePublicKey):
        raise jwt.InvalidTokenError
    return chain, json.loads(jwt.PyJWS([ALGORITHM]).decode(text, key, [ALGORITHM]))


def _require_claims(claims: Any) -> None:
    if not isinstance(claims, dict) or any(type(claims.get(name)) is not kind for name, kind in _CLAIMS.items()):
        raise _invalid(f"it needs the claims {', '.join(_CLAIMS)}")
    if claims["aud"] != AUDIENCE:
        raise _invalid("it is for another service")
    if not 0 < claims["nbf"] < claims["exp"] <= min(claims["nbf"] + LIFETIME_MAX_S, _TIME_MAX_S):
        raise _invalid(f"its lifetime must be between 1 s and {LIFETIME_MAX_S // 3600} h")
    if not LABEL.fullmatch(claims["label"]):
        raise _invalid("its label must be 1 to 64 letters, digits, '.', '_' and '-'")


def _limit(fields: object) -> Grant:
    try:
        limit = grants.from_fields(fields)
    except FsError as error:
        raise _invalid("its limit is not a valid grant") from error
    if limit.role is not Role.MOUNT or limit.name.startswith(NODE) or limit.quotas or limit.sessions or limit.expires_s:
        raise _invalid("its limit must be a client's mount grant, without quotas, sessions and expiry")
    return limit


def _time(seconds: float) -> datetime.datetime:
    return datetime.datetime.fromtimestamp(seconds, datetime.UTC)


def _invalid(why: str) -> Denied:
    return Denied(f"the token is not valid: {why}; create a new one with `keelfs token create`")
