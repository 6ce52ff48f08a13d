"""Secrets of every kind, as they may appear in a log."""

from __future__ import annotations

import base64
import hashlib


def _base64(seed: str, size: int) -> str:
    return base64.b64encode(hashlib.shake_128(seed.encode()).digest(size)).decode()


_PEM = "-----{} EC PRIVATE KEY-----"
_SESSION = hashlib.sha256(b"session")

#: Pairs of a secret and a log template that contains it.
PLANTED = (
    ("shortlastline==", f"{_PEM.format('BEGIN')}\n{_base64('a', 48)}\n{{}}\n{_PEM.format('END')}"),
    ("prefixedline==", f"k[1]: {_PEM.format('BEGIN')}\nk[1]: {_base64('b', 48)}\nk[1]: {{}}\nk[1]: {_PEM.format('END')}"),
    ("keywithoutend", f"{_PEM.format('BEGIN')}\n{{}}"),
    ("escapedkeyline", f'{{{{"event": "{_PEM.format("BEGIN")}\\n{{}}\\n{_PEM.format("END")}"}}}}'),
    (_base64("line of a key", 48), "{}"),
    ("c2lnbmF0dXJl", "cannot use eyJhbGciOiJFUzI1NiJ9.eyJhdWQiOiJrIn0.{} here"),
    ("AKIA" + "Q7PLANTEDKEYID23", "the key {} is unknown"),
    (_base64("aws", 30), "signing with {} failed"),
    ("plain-aws-secret", "AWS_SECRET_ACCESS_KEY={}"),
    ("from-the-ini-file", "aws_session_token = {}"),
    ("minio-user", "<AWSAccessKeyId>{}</AWSAccessKeyId>"),
    ("0a1b2c3d", "GET https://s3.example.org/b/k?X-Amz-Date=20260101T000000Z&X-Amz-Signature={}&x=1"),
    ("url-session", "https://s3.example.org/b/k?X-Amz-Security-Token={}"),
    ("old%2Fsignature", "https://s3.example.org/b/k?Expires=1&Signature={}"),
    ("header-user", "Authorization: AWS4-HMAC-SHA256 SignedHeaders=host, {}/20260101"),
    ("opaque-bearer", "sent Bearer {}"),
    ("browser-login", "Cookie: theme=dark; keelfs={}"),
    ("hunter2", "proxy http://bob:{}@proxy.example.org:3128 refuses"),
    ("after-the-slash", "s3://id:a/b@{}@bucket/prefix"),
    ("user-only", "https://{}@example.org/"),
    ("two words", '{{"password": "say \\"{}"}}'),
    ("in-a-json-log", '{{"error": "{{\\"secret\\": \\"{}\\"}}"}}'),
    ("\\x07tail of bytes", "Attached(session=7, secret=b'\\x01 \\'{}', root=1)"),
    ("\\301octal", 'new_secret: "\\001 {}"'),
    (_SESSION.hexdigest(), "resuming with {}"),
)


def planted_log() -> str:
    return "".join(text.format(secret) + "\n" for secret, text in PLANTED)
