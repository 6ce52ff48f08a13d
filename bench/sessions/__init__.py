"""Ten thousand mounts in one cluster: `python -m bench.sessions`."""
