"""A bucket with foreign objects, as a test sees it. KeelFS reaches it through a gate, which can watch and hold requests."""

from __future__ import annotations

import uuid
from contextlib import closing

from tests.kit.stores.object_servers import s3_client

MIB = 1 << 20


class Lake:
    """A new bucket on the server at `port`. If `through` is set, the URLs for KeelFS use that port instead."""

    def __init__(self, port: int, through: int = 0) -> None:
        self.name = f"lake-{uuid.uuid4().hex[:12]}"
        self._port = through or port
        self.s3 = s3_client(port)
        self.s3.create_bucket(Bucket=self.name)

    def url(self, prefix: str = "") -> str:
        return f"s3://{self.name}/{prefix}?endpoint=http://127.0.0.1:{self._port}"

    def put(self, key: str, data: bytes, **metadata: str) -> str:
        """Store an object, and return its ETag."""
        return self.s3.put_object(Bucket=self.name, Key=key, Body=data, Metadata=metadata)["ETag"].strip('"')

    def get(self, key: str) -> bytes:
        with closing(self.s3.get_object(Bucket=self.name, Key=key)["Body"]) as body:
            return body.read()

    def delete(self, key: str) -> None:
        self.s3.delete_object(Bucket=self.name, Key=key)

    def sizes(self, prefix: str) -> dict[str, int]:
        """Return the sizes of the objects below `prefix`, by key without the prefix."""
        pages = self.s3.get_paginator("list_objects_v2").paginate(Bucket=self.name, Prefix=prefix)
        return {entry["Key"].removeprefix(prefix): entry["Size"] for page in pages for entry in page.get("Contents", ())}

    def uploads(self, key: str) -> int:
        """Return the number of unfinished multipart uploads for `key`."""
        return len(self.s3.list_multipart_uploads(Bucket=self.name, Prefix=key).get("Uploads", ()))

    def close(self) -> None:
        self.s3.close()
