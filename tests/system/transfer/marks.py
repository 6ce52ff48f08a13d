"""Marks that run a test with only one of the S3 servers in conftest.py."""

from __future__ import annotations

import pytest

#: moto is too slow for large objects, and lacks expiry and the limits of presigned URLs.
only_minio = pytest.mark.parametrize("server", [pytest.param("minio", marks=pytest.mark.full)], indirect=True)
#: MinIO refuses some keys, and requests that were modified in transit.
only_moto = pytest.mark.parametrize("server", ["moto"], indirect=True)
