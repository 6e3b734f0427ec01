"""The checks of nesting agree with the true depth of any value."""

import json
import tomllib
from unittest.mock import patch

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshmoe.core import nesting
from meshmoe.core.config import parse_settings, read_toml
from meshmoe.core.errors import ConfigError
from meshmoe.core.nesting import DEPTH_MAX, NestingError, check_json, check_msgpack, check_value, parse_lenient_json

TEXTS = st.text('[]{}"\\\n a\u2200\u0690', max_size=8)
VALUES = st.recursive(
    st.none() | st.integers(0, 1 << 32) | TEXTS,
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(TEXTS, inner, max_size=3),
    max_leaves=10,
)


def depth_of(value):
    if isinstance(value, dict):
        value = list(value.values())
    return 1 + max(map(depth_of, value), default=0) if isinstance(value, list) else 0


def is_refused(check, given):
    try:
        check(given)
    except NestingError:
        return True
    return False


@given(value=VALUES, key=TEXTS, beside=TEXTS, excess=st.integers(-1, 2), piece_bytes=st.sampled_from([1, 2, 7, 4096]))
def test_the_checks_agree_with_the_true_depth(value, key, beside, excess, piece_bytes):
    for level in range(depth_of(value), DEPTH_MAX + excess):
        value = {key: value} if level % 2 else [beside, value, beside]
    text = json.dumps(value, ensure_ascii=False)
    with patch.object(nesting, "_PIECE_BYTES", piece_bytes):
        assert is_refused(check_json, text) == (excess > 0)
    assert is_refused(check_json, json.dumps(value).encode()) == (excess > 0)
    assert is_refused(parse_lenient_json, text.encode("utf-16")) == (excess > 0)
    assert is_refused(check_msgpack, msgspec.msgpack.encode(value)) == (excess > 0)
    assert is_refused(check_value, value) == (excess > 0)


@given(rest=st.binary(max_size=30))
def test_malformed_input_is_left_to_the_decoder(rest):
    check_json(b"[]" * 200 + rest)
    check_msgpack(b"\xdc\xff\xff" + b"\x90" * 200 + rest)


def test_outer_levels_do_not_count():
    check_json("[" * (DEPTH_MAX + 1), outer_levels=1)
    with pytest.raises(NestingError):
        check_json("[" * (DEPTH_MAX + 2), outer_levels=1)


@pytest.mark.parametrize(
    "toml_of",
    [
        lambda inner: "a = " + "[" * inner + "]" * inner,
        lambda inner: "a = " + "{a = " * inner + "true" + "}" * inner,
        lambda inner: "a" + ".a" * inner + " = true",
        lambda inner: "[a" + '."a"' * (inner - 1) + "]",
    ],
    ids=["arrays", "inline tables", "dotted key", "table name"],
)
def test_toml(toml_of):
    text = toml_of(DEPTH_MAX - 1)
    assert read_toml(text, "my.toml", dict) == tomllib.loads(text)
    for depth in (DEPTH_MAX + 1, 100_000):
        with pytest.raises(ConfigError, match=r"^my\.toml: it is nested more than 100 levels deep: flatten it$"):
            read_toml(toml_of(depth - 1), "my.toml", dict)


@pytest.mark.parametrize("depth", [DEPTH_MAX + 1, 100_000])
def test_a_deep_setting_hides_no_other(depth):
    deep, other = parse_settings("peer = " + "[" * (depth - 1) + "]" * (depth - 1) + "\nname = 'a'")
    assert "more than 100 levels" in deep.problem
    assert other.value == "a"
