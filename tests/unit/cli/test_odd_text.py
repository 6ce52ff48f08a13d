"""A path stays a path in URLs and in suggested commands, and choices work in any letter case."""

import os
import subprocess
from pathlib import Path

import pytest
import typer
from hypothesis import example, given, seed, settings
from hypothesis import strategies as st

from keelfs.base.console import command
from keelfs.base.errors import ClientError
from keelfs.base.printable import plain, quoted
from keelfs.cli.commands.policy import policy_text
from keelfs.cli.main import make_app
from keelfs.client.volume_url import Address, VolumeUrl
from keelfs.config.target import below
from keelfs.objects.store_urls import directory_of, require_whole, url_of
from tests.kit.odd_names import ODDEST, PIECES, odd_names

paths = st.lists(odd_names.filter(bool), min_size=1, max_size=3).map("/".join)


@seed(1)
@settings(max_examples=10)
@given(st.lists(odd_names, min_size=20, max_size=20))
@example([ODDEST, ""])
def test_bash_reads_a_suggested_command_as_the_same_words(names):
    script = "keelfs() { printf '%s\\0' \"$@\"; }; " + plain(command(*names))
    printed = subprocess.run(["bash", "-c", script], capture_output=True, check=True).stdout
    assert printed.split(b"\0")[:-1] == [*map(os.fsencode, names)]


def test_a_suggested_path_is_never_an_option():
    assert quoted(Path("./-rf")) == "./-rf"


@seed(1)
@given(paths)
def test_a_path_survives_in_the_url_of_a_volume_and_of_a_store(path):
    url = VolumeUrl((Address("::1"), Address("meta", 1)), "main", os.fsencode(path))
    assert VolumeUrl.parse(str(url)) == url
    assert directory_of(url_of(f"/{path}")) == Path(f"/{path}")
    require_whole(url_of("/" + path.encode(errors="ignore").decode()))
    assert VolumeUrl.parse(below("keel://host/main", path)).subdir == url.subdir


@seed(1)
@given(
    st.lists(st.sampled_from([*PIECES, "/", "/main", "..", "[::1]", "host", ":7420", "%2F", "%00"]), max_size=8).map("".join)
)
def test_any_url_is_refused_or_has_a_canonical_form(text):
    for start in ("keel://", "keel://host/main/"):
        try:
            url = VolumeUrl.parse(start + text)
        except ClientError:
            continue
        assert VolumeUrl.parse(str(url)) == url
        assert not {b".", b".."} & {*url.subdir.split(b"/")}


@pytest.mark.parametrize("url", ["file:///run#1/objects", "file:///why?", "file:///50%dead", "s3://bucket/run#1"])
def test_a_new_store_whose_url_would_name_another_place_is_refused(url):
    with pytest.raises(ClientError, match="special meaning"):
        require_whole(url)


def test_every_choice_may_be_typed_in_capitals():
    pending, checked = [typer.main.get_command(make_app())], set()
    for group in pending:
        pending += getattr(group, "commands", {}).values()
        context = typer.Context(group)
        for option in group.params:
            if option.param_type_name == "option" and not option.is_flag:
                for choice in (item.value for item in option.shell_complete(context, "")):
                    lower, upper = ([word] if option.multiple else word for word in (choice, choice.upper()))
                    assert option.process_value(context, upper) == option.process_value(context, lower)
                    checked.add(option.name)
    assert checked >= {"by", "compression", "data_access", "durability", "mode", "role"}
    assert policy_text(["Move=Cold", "UNUSED=30D", "Name=A*"]) == "move=Cold unused=30d name=A*"
