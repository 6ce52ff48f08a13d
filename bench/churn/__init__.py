"""A steady churn with constant live data, under which mounts and servers must not grow. `__main__.py` runs it."""
