"""Prometheus metrics (docs/reference/metrics.md) and traces. A mount imports it only for `--metrics` or `--trace-slow`."""
