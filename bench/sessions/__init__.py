"""Ten thousand mounts at one leader: `python -m bench.sessions`."""
