"""Removes secrets from text. This is a second line of defense: the bundle only collects data that should contain none.

A secret is recognized by its value if it appears in the environment or the AWS files, and otherwise by its format or by the
word before it. The text is untrusted, so every pattern must run in linear time.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable
from typing import Any, Final
from urllib.parse import quote, unquote

REDACTED: Final = "[redacted]"
_SECRET_CHARS_MIN: Final = 4
_SECRET_NAME: Final = re.compile(r"SECRET|TOKEN|PASSW|PASSPHRASE|CREDENTIAL|KEY", re.IGNORECASE)
_NAME_OF_PATH: Final = re.compile(r"_FILE$|_DIR$|_PATH$|^KEELFS_TLS_KEY$", re.IGNORECASE)
_URL_PASSWORD: Final = re.compile(r"://[^\s:/@]{0,256}:(\S{1,256})@")
_WORDS: Final = r"secret|passw|passphrase|token|signature|credential|(?:api|access|private)[_-]?key"
_VALUE: Final = r"""b?"(?:\\.|[^"\\\n])*"?|b?'(?:\\.|[^'\\\n])*'?|[^\s&<]+"""
_KEY_BEGIN: Final = "-----BEGIN [A-Z ]{0,32}PRIVATE KEY-----"
_KEY_END: Final = "-----END [A-Z ]{0,32}PRIVATE KEY-----"

#: The first group of each pattern stays, and the rest of the match is removed.
_PATTERNS: Final = tuple(
    re.compile(pattern, re.IGNORECASE if ignore_case else 0)
    for pattern, ignore_case in (
        # A client's name may look like the start of a key. So a key ends before the first line that is not base64.
        (rf"(){_KEY_BEGIN}(?:.*?{_KEY_END}|.*(?:\n[A-Za-z0-9+/= \t\r]*(?![^\n]))*(?:\n{_KEY_END})?)", False),
        (rf"()\A[A-Za-z0-9+/=\s]*+{_KEY_END}", False),  # the tail of a log begins within a key
        # If each line has a prefix, _BASE64 finds all lines of a key but the last, short one.
        (rf"()(?<![A-Za-z0-9+/=])[A-Za-z0-9+/=]++(?=\r?\n.{{0,256}}{_KEY_END})", False),
        (r"()eyJ[\w-]{8,}(?:\.[\w-]*){0,2}", False),  # a token
        (r"()(?:AKIA|ASIA)[A-Z0-9]{16}", False),
        (r"(://)(?:[^\s:/@]{0,256}:\S{1,256}|[^\s/]{1,256})(?=@)", False),
        (r"(X-Amz-[\w-]{1,32}=)[^\s&\"']+", True),
        (r"((?:authorization|cookie)\\?[\"']?\s{0,3}[=:]).*", True),
        (r"(bearer\s{1,3})\S+", True),
        (rf"((?:{_WORDS})[\w-]{{0,32}}\\?[\"']?[ \t]{{0,3}}[=:>][ \t]{{0,3}})(?:{_VALUE})", True),
        (r"()[0-9a-f]{64,}", True),  # a signature, or the secret of a session
    )
)
_BASE64: Final = re.compile(r"[A-Za-z0-9+/_-]{40,}={0,2}")


def secrets_in(variables: Iterable[tuple[str, str]]) -> set[str]:
    """Return the values of variables whose names suggest a secret, and the passwords of URLs in any variable."""
    secrets: set[str] = set()
    for name, value in variables:
        if _SECRET_NAME.search(name) and not _NAME_OF_PATH.search(name):
            secrets.add(value.strip())
        for password in _URL_PASSWORD.findall(value):
            secrets |= {password, unquote(password)}
    return {value for value in secrets if len(value) >= _SECRET_CHARS_MIN}


class Redactor:
    """Removes secrets from text: the known values in `secrets`, and anything else that looks like a secret."""

    def __init__(self, secrets: Iterable[str]) -> None:
        forms = {form for secret in secrets for form in (secret, quote(secret, "", errors="replace"), json.dumps(secret)[1:-1])}
        self._secrets = sorted(forms, key=len, reverse=True)

    def text(self, text: str) -> str:
        # Apply the patterns first, because a known secret may be a keyword that they rely on, such as "secret".
        for pattern in _PATTERNS:
            text = pattern.sub(rf"\1{REDACTED}", text)
        for secret in self._secrets:
            text = text.replace(secret, REDACTED)
        return _BASE64.sub(lambda match: REDACTED if _looks_random(match[0]) else match[0], text)

    def document(self, value: Any) -> Any:
        """Return a copy of a JSON document with every string redacted."""
        if isinstance(value, dict):
            return {self.text(key): self.document(item) for key, item in value.items()}
        if isinstance(value, list | tuple):
            return [self.document(item) for item in value]
        return self.text(value) if isinstance(value, str) else value


def _looks_random(word: str) -> bool:
    """Whether a word looks like base64, in which two in five characters are capitals. A long path has far fewer."""
    return sum(map(str.isupper, word)) >= 0.15 * len(word) and any(map(str.islower, word))
