"""One training job on many nodes: what its start, its checkpoints and its compiler cache cost as it grows."""
