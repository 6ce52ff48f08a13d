"""Prometheus metrics (docs/reference/metrics.md) and traces. Imported only with `--metrics` or `--trace-slow`."""
