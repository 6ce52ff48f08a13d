"""A package, so that pytest ends the shared cluster after the last test of this folder."""
