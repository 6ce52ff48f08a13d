"""Gateways: a volume over S3 and WebDAV, without a mount (docs/guides/gateway.md, docs/internals/decisions/0074)."""
