"""Corrects or refuses the requests that WsgiDAV would misread, or serve at unbounded cost. Errors are DAVError."""

from __future__ import annotations

import io
import re
from typing import Any, Final
from urllib.parse import quote, unquote, unquote_to_bytes, urlsplit

from wsgidav import request_server
from wsgidav.dav_error import DAVError, PRECONDITION_CODE_PropfindFiniteDepth

from keelfs.gateway.xml_limits import require_within_limits

Environ = dict[str, Any]

XML_MAX: Final = 64 << 10
_RANGE: Final = re.compile(r"bytes=(?:([0-9]{1,19})-([0-9]{0,19})|-[1-9][0-9]{0,18})")


def _split_destination(decoded: str, **_: object) -> tuple[str, ...]:
    """Split a Destination URL that WsgiDAV has already percent-decoded.

    This replaces WsgiDAV's use of `urlparse`, which cuts the path at `;` or `?`. A move to `a;b` or `a?b` would then replace
    `a`.
    """
    parts = urlsplit(quote(decoded, "/:[]"))
    return parts.scheme, parts.netloc, unquote(parts.path), "", "", ""


request_server.urlparse = _split_destination


def is_utf8(path: bytes) -> bool:
    """Whether a path is valid UTF-8. uvicorn and WsgiDAV replace other bytes, so different names would collide."""
    return path.decode(errors="ignore").encode() == path


def prepare(environ: Environ) -> None:
    method = environ["REQUEST_METHOD"]
    if method != "PUT" and int(environ.get("CONTENT_LENGTH") or 0) > XML_MAX:
        raise DAVError(413)
    if method == "PROPFIND" and environ.get("HTTP_DEPTH", "infinity") == "infinity":
        raise DAVError(403, err_condition=PRECONDITION_CODE_PropfindFiniteDepth)
    if method in ("PROPFIND", "PROPPATCH", "LOCK"):
        _read_xml(environ)
    if "HTTP_DESTINATION" in environ:
        raw = environ["HTTP_DESTINATION"].encode("latin-1")
        if b"?" in raw or not is_utf8(decoded := unquote_to_bytes(raw)):
            raise DAVError(400, "the Destination must be UTF-8, and without a query")
        environ["HTTP_DESTINATION"] = quote(decoded, "/:")
    range_match = _RANGE.fullmatch(environ.get("HTTP_RANGE", ""))
    # Drop a malformed or unsupported Range, for which WsgiDAV would send the wrong bytes.
    if range_match is None or (range_match[2] and int(range_match[1]) > int(range_match[2])):
        environ.pop("HTTP_RANGE", None)


def _read_xml(environ: Environ) -> None:
    body = environ["wsgi.input"].read(XML_MAX + 1)
    if len(body) > XML_MAX:
        raise DAVError(413)
    try:
        if body:
            require_within_limits(body)
    except ValueError as error:
        raise DAVError(400, f"the body is not usable XML: {error}") from error
    environ["wsgi.input"], environ["CONTENT_LENGTH"] = io.BytesIO(body), str(len(body))
