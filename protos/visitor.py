"""The gRPC metadata with which a dashboard makes a call of the admin port for a visitor."""

from typing import Final

ADDRESS_KEY: Final = "keelfs-visitor"  # the browser's IP address
LOGIN_KEY: Final = "keelfs-login"  # the visitor's token; a server without TLS needs none
