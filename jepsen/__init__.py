"""A real cluster, real mounts, real faults, and a judge: every promise of docs/internals/jepsen.md, tried.
`python -m jepsen --help`."""
