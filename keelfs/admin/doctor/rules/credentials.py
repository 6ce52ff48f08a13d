"""Rules for certificates, keys, tokens and grants."""

from __future__ import annotations

import fnmatch
import stat

from keelfs.admin.doctor import facts
from keelfs.admin.doctor.rules.machine import SET_CLOCK
from keelfs.admin.doctor.verdict import CANNOT_MOUNT, Verdicts, ok, problem, warning
from keelfs.base import pods
from keelfs.base.printable import quoted
from keelfs.base.wording import age_text
from keelfs.core.access.grant import Grant, Role
from keelfs.metaserver.access.tokens import SKEW_S
from keelfs.tls.certificate_expiry import ADVICE, URGENT_BEFORE_S, date, is_near


def certificate(fact: facts.CertificateFacts) -> Verdicts:
    subject = f"the certificate of {fact.owner}"
    if not fact.is_trusted:
        yield problem(f"{subject} was signed by {fact.ca}, which is not in the CA file", "use the ca.crt of the same cluster")
    elif fact.expires_s <= fact.now_s:
        yield problem(f"{subject} or its CA expired on {date(fact.expires_s)}", pods.renew_certificate(ADVICE))
    elif fact.starts_s > fact.now_s:
        yield problem(f"{subject} is not valid before {date(fact.starts_s)}", f"set the clock: {SET_CLOCK}")
    elif is_near(fact.expires_s, fact.now_s):
        yield warning(f"{subject} or its CA expires on {date(fact.expires_s)}", pods.renew_certificate(ADVICE))
    else:
        yield ok(f"{fact.owner}, signed by {fact.ca}, valid until {date(fact.expires_s)}")
    if fact.used_at and not any(fnmatch.fnmatchcase(fact.used_at.lower(), host.lower()) for host in fact.hosts):
        yield warning(
            f"{subject} does not name {fact.used_at}, so commands cannot use its admin port at that address",
            f"use {' or '.join(fact.hosts) or 'another address'}, or create a certificate with: "
            f"keelfs cluster certs node NAME --host {quoted(fact.used_at)}",
        )


def key(fact: facts.KeyFile) -> Verdicts:
    if fact.mode & (stat.S_IRWXO | stat.S_IWGRP):
        yield problem(f"other users can read or change this file (mode {fact.mode:o})", f"chmod 600 {quoted(fact.path)}")
    else:
        yield ok(f"private (mode {fact.mode:o})")


def token(fact: facts.TokenFacts) -> Verdicts:
    remaining_s = int(fact.expires_s - fact.now_s)
    advice = "replace it with a token that has the same label: keelfs token create"
    if remaining_s <= 0:
        yield problem(f"the token of {fact.identity} expired on {date(fact.expires_s)}", advice)
    elif fact.starts_s > fact.now_s + SKEW_S:
        yield warning(f"the token of {fact.identity} is not valid yet", f"here, and where it was created: {SET_CLOCK}")
    elif remaining_s < (fact.expires_s - fact.starts_s) / 10:
        yield warning(f"the token of {fact.identity} expires in {age_text(remaining_s)}", advice)
    else:
        yield ok(f"{fact.identity}, valid for {age_text(remaining_s)}")


def grants(fact: facts.Grants) -> Verdicts:
    advice = f"ask an administrator to run: keelfs grant add {quoted(fact.name)} URL"
    if not fact.grants:
        yield problem(f"{fact.name} has no grant", advice)
    has_valid = not all(grant.has_expired(fact.now_s) for grant in fact.grants)
    for grant in fact.grants:
        if grant.has_expired(fact.now_s):
            yield (warning if has_valid else problem)(f"{_grant_text(grant)} expired on {date(grant.expires_s)}", advice)
        elif is_near(grant.expires_s, fact.now_s, URGENT_BEFORE_S):
            yield warning(f"{_grant_text(grant)} expires on {date(grant.expires_s)}", advice)
        else:
            yield ok(_grant_text(grant))
    roles = {grant.role for grant in fact.grants if not grant.has_expired(fact.now_s)}
    if fact.wants_mount and roles and not roles & {Role.ADMIN, Role.MOUNT}:
        yield warning(f"{CANNOT_MOUNT}, because {fact.name} has no grant for that", advice)


def volume_key(fact: facts.VolumeKey) -> Verdicts:
    if fact.error:
        yield warning(f"{CANNOT_MOUNT} this volume: {fact.error}", "to check a key, set KEELFS_KEY_FILE or KEELFS_KEY_COMMAND")
    else:
        yield ok("this user has the key, or the volume needs none")


def _grant_text(grant: Grant) -> str:
    place = f" ({grant.mode}, {grant.volume}/{grant.path.decode(errors='replace')})" if grant.volume else ""
    return f"the role {grant.role}{place}"
