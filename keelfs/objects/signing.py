"""Signs S3 URLs (Signature Version 4, in the query string).

botocore finds the keys, the endpoint and the region. Its own signer is too slow for a server's event loop
(docs/internals/decisions/0051-presigned-urls.md). A test compares the two.
"""

from __future__ import annotations

import hashlib
import hmac
import time
from collections.abc import Mapping
from typing import Final
from urllib.parse import parse_qsl, quote, urlsplit

from keelfs.protos.url_limits import URL_LIFE_S

_ALGORITHM: Final = "AWS4-HMAC-SHA256"
_DEFAULT_PORTS: Final = {"http": ":80", "https": ":443"}
#: Some stores accept an unsigned x-amz-copy-source, which turns an upload into a copy of any object. These headers make such a
#: copy fail, the first in MinIO and the second in Ceph. An upload ignores them.
_NO_COPY: Final = {"x-amz-copy-source-if-match": '"never"', "x-amz-copy-source-range": "none"}


def put_headers(size: int) -> dict[str, str]:
    """The signed headers of an upload: it has exactly this size, and replaces no object."""
    return {"content-length": str(size), "if-none-match": "*", **_NO_COPY}


class Signer:
    """For one store and one set of keys. `sample`: a URL that botocore has signed, for an object at the top of the store."""

    def __init__(self, sample: str, access_key: str, secret_key: str, token: str | None) -> None:
        url = urlsplit(sample)
        self._host = url.netloc.lower().removesuffix(_DEFAULT_PORTS[url.scheme])
        self._origin = f"{url.scheme}://{self._host}"
        self._folder = url.path.rpartition("/")[0]
        self._scope = dict(parse_qsl(url.query))["X-Amz-Credential"].split("/")[-3:]
        self._access_key = quote(access_key, safe="")
        self._secret = f"AWS4{secret_key}".encode()
        self._token = f"&X-Amz-Security-Token={quote(token, safe='')}" if token else ""

    def url(self, method: str, key: str, headers: Mapping[str, str], now_s: float) -> str:
        """A URL for this request alone. The names of `headers` are in lower case."""
        stamp = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime(now_s))
        scope, path = [stamp[:8], *self._scope], f"{self._folder}/{quote(key)}"
        signed = dict(sorted({"host": self._host, **headers}.items()))
        query = (
            f"X-Amz-Algorithm={_ALGORITHM}&X-Amz-Credential={self._access_key}%2F{'%2F'.join(scope)}&X-Amz-Date={stamp}"
            f"&X-Amz-Expires={URL_LIFE_S}{self._token}&X-Amz-SignedHeaders={'%3B'.join(signed)}"
        )
        lines = "".join([f"{name}:{value}\n" for name, value in signed.items()])
        request = f"{method}\n{path}\n{query}\n{lines}\n{';'.join(signed)}\nUNSIGNED-PAYLOAD"
        text = f"{_ALGORITHM}\n{stamp}\n{'/'.join(scope)}\n{hashlib.sha256(request.encode()).hexdigest()}"
        digest = self._secret
        for part in (*scope, text):
            digest = hmac.new(digest, part.encode(), "sha256").digest()  # hmac.digest would release the interpreter lock
        return f"{self._origin}{path}?{query}&X-Amz-Signature={digest.hex()}"
