"""Sends signed requests to one bucket, and keeps up with what changes meanwhile.

- Credentials: they are searched again when one of their files changes, and when the store refuses them. If the store has
  accepted this process before, a refusal of its keys is transient: new keys often arrive after the old ones have ended.
  A file may be half written or wrong, so the old keys stay in use if it has none, or if the store refuses the new ones.
- Permissions: a changed policy reaches a store's servers one by one. So the first seconds of denials are transient, too.
- The region: a store that names another one is asked there.
- The time: if the store's clock differs from ours, requests are signed with the store's.
"""

from __future__ import annotations

import contextlib
import math
import os
import re
import threading
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Final, TypeVar
from urllib.parse import quote

from keelfs.base.credentials_file import CREDENTIALS_VARIABLE, current_credentials
from keelfs.base.log import get_logger
from keelfs.objects.cloud import faults
from keelfs.objects.cloud.account import BucketRequest, CloudAccount, Md5OnDemand, Secret, no_credentials
from keelfs.objects.cloud.azure import AzureAccount
from keelfs.objects.cloud.bucket import BucketUrl
from keelfs.objects.cloud.gcs import GcsAccount
from keelfs.objects.cloud.http import ANSWER_BYTES_MAX, Http, HttpResponse
from keelfs.objects.cloud.s3 import S3Account
from keelfs.objects.cloud.signing import Signer, query_of
from keelfs.objects.object_store import (
    KEYS_FOLDERS,
    KEYS_VARIABLE,
    Keys,
    KeysRefused,
    NoCredentials,
    ObjectDenied,
    ObjectStoreError,
    caller_retries,
)

T = TypeVar("T")

_ACCOUNTS: Final[Mapping[str, Callable[[BucketUrl, Mapping[str, str], str], CloudAccount]]] = {
    "s3": S3Account,
    "gs": GcsAccount,
    "az": AzureAccount,
}
#: The files of the credentials are looked at, and refused credentials are searched again, at most this often.
_LOOK_S: Final = 2.0
_SKEW_S: Final = 60.0
#: Denials are transient for this long, and again after a pause without any.
_DENIED_S: Final = 10.0
_DENIED_PAUSE_S: Final = 60.0
_CORRECTIONS: Final = 3  # of one request: its region, its time and its credentials
_KEYS_BYTES_MAX: Final = 64 << 10
_ENVIRONMENT: Final = "the environment"
_REGION: Final = re.compile(r"[\w-]{1,64}", re.ASCII)
_NAMED_REGION: Final = re.compile(rb"<Region>([\w-]{1,64})</Region>")

_log = get_logger(__name__)


class BucketConnection:
    """Sends requests to a bucket. Thread-safe. Methods block, and raise ObjectStoreError. `keys` or an AWS `profile` replace
    the credentials of this process. `clock`: monotonic seconds."""

    def __init__(
        self, bucket: BucketUrl, *, keys: Keys = (), profile: str = "", clock: Callable[[], float] = time.monotonic
    ) -> None:
        self.bucket = bucket
        self.was_accepted = False
        self.md5 = Md5OnDemand()
        self._has_answered = False
        self._keys = keys
        self._profile = profile
        self._clock = clock
        self._http = Http()
        self._lock = threading.Lock()  # for the credentials
        self._account: CloudAccount | None = None
        self._last: tuple[CloudAccount, Secret] | None = None
        self._stamps: object = None
        self._place = ""  # where the account's variables are from
        self._former: tuple[str, CloudAccount] | None = None  # the place and the account that a changed file has replaced
        self._looked_s = self._searched_s = -math.inf
        self._first_denied_s = self._last_denied_s = -math.inf
        self._ahead_s = 0.0

    def account(self) -> CloudAccount:
        """The current account, which may have no credentials."""
        with self._lock:
            return self._present_account()

    def login(self) -> tuple[CloudAccount, Secret]:
        """The present credentials. While one thread renews them, the others go on with the old ones."""
        if self._last is not None and self._lock.locked():
            return self._last
        with self._lock:
            return self._login()

    def signer(self) -> Signer:
        """A signer for keys below the prefix. The credentials of a role are valid for at least ten more minutes."""
        account, secret = self.login()
        return replace(account.signer(secret), folder=f"{account.base}/{quote(self.bucket.prefix)}", ahead_s=self._ahead_s)

    def ask(
        self, request: BucketRequest, doing: str, missing: str | None = None, expected: Collection[int] = ()
    ) -> HttpResponse:
        """Send a request, with retries."""
        return self.retried(lambda: self.send(request, doing, missing, expected))

    def retried(self, call: Callable[[], T]) -> T:
        return faults.retried(call, lambda: self._has_answered)

    def send(
        self,
        request: BucketRequest,
        doing: str,
        missing: str | None = None,
        expected: Collection[int] = (),
        most: int = ANSWER_BYTES_MAX,
    ) -> HttpResponse:
        """Send a request once, and return a success or an answer with an `expected` status. `doing` completes "cannot ...".
        `missing`: the name for ObjectMissing."""
        if request.method in ("PUT", "POST"):
            request = request._replace(headers={**request.headers, "content-length": str(sum(map(len, request.body)))})
        target = (f"/{quote(request.key)}" if request.key else "") + (f"?{query_of(request.query)}" if request.query else "")
        for _ in range(1 + _CORRECTIONS):
            ahead_s, (account, secret) = self._ahead_s, self.login()
            url, headers = account.authorize(request, account.base + target, secret, time.time() + ahead_s)
            send = partial(self._exchange, request, url, doing, headers, most)
            is_upload = request.method == "PUT" and request.key and self.bucket.scheme == "s3" and not request.is_copy
            answer = self.md5.upload(send, request.body) if is_upload else send({})
            faults.require_store(answer, request.method, doing, is_for_object=bool(request.key) and not request.is_copy)
            self._has_answered = True
            self._note_time(answer)
            if answer.status < 300 or answer.status == 404:
                self.note_accepted(account)
                break
            if self._ahead_s == ahead_s and not self._corrected(answer, account, secret):
                break
        if answer.status < 300 or answer.status in expected:
            return answer
        error = faults.refusal(answer, doing, missing, is_secret="sas_token" in secret)
        if isinstance(error, KeysRefused) and not self._profile:
            error = KeysRefused(f"{str(error).rstrip('.')}. {_advice(self._place, self.bucket)}")
        error.transient |= self.was_accepted and isinstance(error, ObjectDenied) and self._may_pass(error)
        raise error

    def note_accepted(self, account: CloudAccount) -> None:
        """Record that the store has accepted an account. Former keys must not return after that: they may have more rights."""
        self.was_accepted = True
        if account is self._account:
            self._former = None

    def close(self) -> None:
        self._http.close()

    def _exchange(
        self, request: BucketRequest, url: str, doing: str, signed: Mapping[str, str], most: int, unsigned: Mapping[str, str]
    ) -> HttpResponse:
        return self._http.send(request.method, url, doing, {**signed, **unsigned}, request.body, most)

    def _may_pass(self, error: ObjectDenied) -> bool:
        """Whether a denial may be temporary. Commands do not wait for a permission: they are probing, or can tell a user."""
        if isinstance(error, KeysRefused):
            return True
        if not caller_retries.get():
            return False
        now_s = self._clock()
        if now_s - self._last_denied_s > _DENIED_PAUSE_S:
            self._first_denied_s = now_s
        self._last_denied_s = now_s
        return now_s - self._first_denied_s < _DENIED_S

    def _present_account(self) -> CloudAccount:
        if self._account is None:
            (self._stamps, self._place, self._account), self._former = self._search(), None
        elif self._clock() >= self._looked_s + _LOOK_S:
            self._looked_s = self._clock()
            if self._stamps != self._present_stamps(self._account):
                self._search_again(working=self._account)
        return self._account

    def _login(self) -> tuple[CloudAccount, Secret]:
        account = self._present_account()
        try:
            secret = self._secret_of(account)
        except NoCredentials as error:
            error.transient = self.was_accepted
            self._search_again()
            raise
        self._last = account, secret
        return self._last

    def _secret_of(self, account: CloudAccount) -> Secret:
        secret = account.secret()
        if not all(value.isascii() and value.isprintable() for value in secret.values()):
            raise no_credentials(self.bucket, "a key or token has a character that cannot be sent")
        return secret

    def _corrected(self, answer: HttpResponse, account: CloudAccount, secret: Secret) -> bool:
        """Whether there is another region or other credentials to try after a refusal."""
        region = _region_in(answer) if answer.status <= 400 else ""
        # The answer to HEAD has no code.
        is_denied = isinstance(error := faults.refusal(answer, "", None), ObjectDenied) or (
            answer.status == 400 and not answer.body
        )
        if not region and not is_denied:
            return False
        with self._lock:
            if region and region != self.bucket.region:
                self.bucket, self._account = self.bucket._replace(region=region), None
            elif is_denied and self._login()[1] == secret:
                self._search_again()
                is_refused = isinstance(error, KeysRefused) or not answer.body
                if is_refused and self._login()[1] == secret and (former := self._former):
                    _log.warning(
                        "the store refuses the new keys, so the old ones are tried; check the new ones", place=self._place
                    )
                    (self._place, self._account), self._former = former, None
            now, present = self._login()
        return present != secret or (bool(region) and now is not account)

    def _note_time(self, answer: HttpResponse) -> None:
        if answer.ahead_s is not None and abs(answer.ahead_s - self._ahead_s) > _SKEW_S:
            self._ahead_s = answer.ahead_s
            _log.warning("the store's clock differs from this machine's; signing with the store's", by_s=round(answer.ahead_s))

    def _search(self) -> tuple[object, str, CloudAccount]:
        """Find credentials: the given keys, or else files of keys, or else the environment. Two places are never mixed."""
        self._looked_s = self._searched_s = self._clock()
        start, files = self.bucket.cloud.variables, _files_of_keys(self.bucket)
        before = _stamps(files)
        places = {"": dict(self._keys), **{path: _keys_in_file(self.bucket, path) for path in files}, _ENVIRONMENT: os.environ}
        place = next((place for place, one in places.items() if any(name.startswith(start) for name in one)), _ENVIRONMENT)
        account = _ACCOUNTS[self.bucket.scheme](self.bucket, places[place], self._profile)
        return before + _stamps(account.files), place, account  # each stamp is older than the reading of its file

    def _present_stamps(self, account: CloudAccount) -> list[object]:
        return _stamps([*_files_of_keys(self.bucket), *account.files])

    def _search_again(self, working: CloudAccount | None = None) -> None:
        """Look for new credentials, and keep the old ones if there are none. `working`: the account, unless it has failed."""
        is_changed = self._account is not None and self._stamps != self._present_stamps(self._account)
        if is_changed or self._clock() >= self._searched_s + _LOOK_S:
            with contextlib.suppress(ObjectStoreError):
                stamps, place, account = self._search()
                # A half-written file must not select a role, or the keys that the environment had at the start.
                is_incomplete = os.path.exists(self._place) if place == _ENVIRONMENT else not account.has_keys
                if working is not None and working.has_keys and is_incomplete:
                    self._stamps = stamps
                    return
                self._secret_of(account)
                former = self._former if working is None else (self._place, working)
                self._stamps, self._place, self._account, self._former = stamps, place, account, former


def _region_in(answer: HttpResponse) -> str:
    named = _NAMED_REGION.search(answer.body)
    region = answer.headers.get("x-amz-bucket-region") or (named[1].decode() if named else "")
    return region if _REGION.fullmatch(region) else ""


def _stamps(files: Sequence[str]) -> list[object]:
    def stamp(path: str) -> object:
        try:
            found = os.stat(path)
        except OSError:
            return None
        return found.st_ino, found.st_size, found.st_mtime_ns, found.st_ctime_ns  # the last: for a chmod

    return [stamp(path) for path in files]


def _files_of_keys(bucket: BucketUrl) -> list[str]:
    """The files of keys, by priority."""
    return [*filter(None, (os.environ.get(KEYS_VARIABLE), *_files_of_bucket(bucket), os.environ.get(CREDENTIALS_VARIABLE)))]


def _files_of_bucket(bucket: BucketUrl) -> list[str]:
    """The files of keys that need no setting, so that they also work for a process that is running."""
    return [f"{os.path.expanduser(folder)}/{bucket.bucket}.env" for folder in KEYS_FOLDERS]


def _advice(place: str, bucket: BucketUrl) -> str:
    files = _files_of_bucket(bucket)
    if not place:
        return "If the keys have changed, give the new ones"
    if place != _ENVIRONMENT:
        return f"The keys are from {place}. If they have changed, replace them there; running processes read it again"
    return (
        f"If the keys have changed, put the new ones into {files[-1]} or {files[-2]}, as NAME=VALUE; running processes use "
        "such a file if they may read it"
    )


def _keys_in_file(bucket: BucketUrl, path: str) -> dict[str, str]:
    """Parse a file of NAME=VALUE lines. Shell syntax is accepted: ignoring such lines would silently select other keys."""
    if path == os.environ.get(CREDENTIALS_VARIABLE):
        return current_credentials()
    try:
        with open(path, errors="replace") as file:
            lines = [line.partition("=") for line in file.read(_KEYS_BYTES_MAX).splitlines()]
    except OSError as error:
        if path != os.environ.get(KEYS_VARIABLE):  # it is missing, or is for other users
            return {}
        raise no_credentials(bucket, f"cannot read {path}, which {KEYS_VARIABLE} names: {error.strerror}") from None
    return {name.strip().removeprefix("export ").strip().upper(): value.strip().strip("'\"") for name, _, value in lines}
