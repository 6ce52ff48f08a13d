"""The gRPC metadata keys with which the dashboard calls the admin port on behalf of a visitor."""

from typing import Final

ADDRESS_KEY: Final = "keelfs-visitor"  # the browser's IP address
LOGIN_KEY: Final = "keelfs-login"  # the visitor's token; a server without TLS needs none
