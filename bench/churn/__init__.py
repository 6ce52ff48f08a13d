"""Checks that mounts and servers do not grow under steady churn with a constant amount of live data."""
