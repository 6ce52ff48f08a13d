"""Amazon S3 and compatible stores. boto3 finds the credentials and endpoint unless they are set explicitly."""

from __future__ import annotations

import contextlib
import hashlib
import hmac
import os
from collections.abc import Iterator, Mapping
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import parse_qsl, urlsplit

from keelfs.base import no_proxy
from keelfs.objects.cloud.account import BucketRequest, Secret, canonical_endpoint, create_bucket_body, no_credentials
from keelfs.objects.cloud.bucket import BucketUrl
from keelfs.objects.cloud.http import aws_config
from keelfs.objects.cloud.signing import Signer, stamp_of
from keelfs.objects.object_store import StoreUrlError

if TYPE_CHECKING:
    from boto3 import Session

_DEFAULT_REGION: Final = "us-east-1"


class S3Account:
    """The CloudAccount of S3."""

    def __init__(self, bucket: BucketUrl, variables: Mapping[str, str], profile: str) -> None:
        self._bucket = bucket
        self._profile = profile
        self._explicit_secret: Secret | None = None
        self._credentials: Any = None
        key, secret = variables.get("AWS_ACCESS_KEY_ID"), variables.get("AWS_SECRET_ACCESS_KEY")
        if key and secret and not profile:
            self._explicit_secret = _secret(
                key, secret, variables.get("AWS_SESSION_TOKEN") or variables.get("AWS_SECURITY_TOKEN")
            )
        self.has_keys = self._explicit_secret is not None
        self.files = os.path.expanduser(os.environ.get("AWS_SHARED_CREDENTIALS_FILE", "~/.aws/credentials")), aws_config()
        if bucket.endpoint and bucket.path_style:
            self.base, self._region = f"{canonical_endpoint(bucket.endpoint)}/{bucket.bucket}", bucket.region or _DEFAULT_REGION
        else:
            region = _DEFAULT_REGION if bucket.endpoint else variables.get("AWS_REGION") or variables.get("AWS_DEFAULT_REGION")
            self.base, self._region = self._resolve_endpoint(bucket.region or region)

    def secret(self) -> Secret:
        if self._explicit_secret is not None:
            return self._explicit_secret
        with self._translate_errors():
            self._credentials = self._credentials or self._session.get_credentials()
            if self._credentials is None:
                raise no_credentials(self._bucket, "there are none in the environment, in ~/.aws, or from a role")
            keys = self._credentials.get_frozen_credentials()
        return _secret(keys.access_key, keys.secret_key, keys.token)

    def authorize(self, request: BucketRequest, url: str, secret: Secret, now_s: float) -> tuple[str, dict[str, str]]:
        digest, stamp = hashlib.sha256(), stamp_of(now_s)
        for part in request.body:
            digest.update(part)
        signed = {"x-amz-content-sha256": digest.hexdigest(), "x-amz-date": stamp}
        signed |= {name: value for name, value in request.headers.items() if name.startswith("x-amz-")}
        signed |= {"x-amz-security-token": secret["token"]} if "token" in secret else {}
        authorization = self.signer(secret).authorization(request.method, url, signed, digest.hexdigest(), stamp)
        return url, {**request.headers, **signed, "authorization": authorization}

    def obstore_config(self, secret: Secret) -> tuple[str, dict[str, Any]]:
        # Set both options. Otherwise obstore would prefer the environment variable AWS_ENDPOINT_URL_S3 to `endpoint`.
        endpoints = dict.fromkeys(("endpoint", "aws_endpoint_url_s3"), self.base)
        return "S3Store", {**endpoints, "virtual_hosted_style_request": True, "region": self._region}

    def signer(self, secret: Secret) -> Signer:
        sign, scope = partial(_sign, secret["secret_access_key"]), f"{self._region}/s3/aws4_request"
        return Signer("AWS4-HMAC-SHA256", "X-Amz-", secret["access_key_id"], scope, sign, secret.get("token", ""))

    def creation_requests(self) -> tuple[BucketRequest, BucketRequest]:
        # S3 rejects the default region as a LocationConstraint.
        return BucketRequest("HEAD"), BucketRequest(
            "PUT", body=create_bucket_body(None if self._region == _DEFAULT_REGION else self._region)
        )

    @cached_property
    def _session(self) -> Session:
        from boto3 import Session  # imported lazily, because it takes a third of a second

        no_proxy.apply_to_libraries()
        return Session(profile_name=self._profile or None)

    def _resolve_endpoint(self, region: str | None) -> tuple[str, str]:
        """Return the bucket's URL and region.

        They are taken from a sample URL presigned by botocore, which knows AWS's rules for both.
        """
        from botocore.config import Config

        style = "path" if self._bucket.path_style else "auto"
        config = Config(region_name=region, s3={"addressing_style": style}, signature_version="s3v4")  # type: ignore[arg-type]
        with self._translate_errors():
            keys: Any = {"aws_access_key_id": "-", "aws_secret_access_key": "-"}
            client: Any = self._session.client("s3", endpoint_url=self._bucket.endpoint, config=config, **keys)
            with contextlib.closing(client):
                sample = client.generate_presigned_url("get_object", {"Bucket": self._bucket.bucket, "Key": "sample"})
        scope = dict(parse_qsl(urlsplit(sample).query))["X-Amz-Credential"].split("/")
        return canonical_endpoint(sample.partition("/sample?")[0]), scope[-3]

    @contextlib.contextmanager
    def _translate_errors(self) -> Iterator[None]:
        from botocore.exceptions import BotoCoreError, ClientError, ParamValidationError

        try:
            yield
        except (ParamValidationError, ValueError) as error:
            raise StoreUrlError(str(error)) from error
        except (BotoCoreError, ClientError, OSError, RuntimeError) as error:  # RuntimeError: the renewed keys have expired
            raise no_credentials(self._bucket, error) from error


def _secret(key: str, secret: str, token: str | None) -> Secret:
    return {"access_key_id": key.strip(), "secret_access_key": secret, **({"token": token.strip()} if token else {})}


def _sign(secret: str, scope: str, text: bytes) -> bytes:
    digest = f"AWS4{secret}".encode()
    for part in (*scope.encode().split(b"/"), text):
        digest = hmac.new(digest, part, "sha256").digest()  # hmac.digest would release the interpreter lock
    return digest
