"""Metrics in the Prometheus format (docs/reference/metrics.md). Imported only with `--metrics`."""
