"""Properties of protobuf fields that differ between the supported releases of protobuf."""

from typing import Any


def is_repeated(field: Any) -> bool:
    """Whether a field descriptor is that of a list or a map. protobuf 6 added `is_repeated`, and 7 removed `label`."""
    return bool(field.is_repeated if hasattr(field, "is_repeated") else field.label == field.LABEL_REPEATED)
