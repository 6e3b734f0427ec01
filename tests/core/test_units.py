"""Quantities as people write them."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshmoe.core.errors import ConfigError
from meshmoe.core.units import (
    format_duration,
    format_rate,
    format_size,
    parse_memory_size,
    parse_rate,
    parse_share,
    parse_size,
    parse_tokens,
)
from meshmoe.planning.topology import parse_duration


@pytest.mark.parametrize(
    ("text", "size_bytes"),
    [("4096", 4096), ("512MiB", 512 * 2**20), ("1.5 GB", 1_500_000_000), ("2 kib", 2048), ("7B", 7)],
)
def test_sizes(text, size_bytes):
    assert parse_size(text) == size_bytes


@pytest.mark.parametrize(
    ("text", "rate"),
    [("500Mbit/s", 62.5e6), ("30GB/s", 30e9), ("1 Gbit/s", 125e6), ("100Mbps", 12.5e6), ("8 mbps", 1e6)],
)
def test_rates(text, rate):
    assert parse_rate(text) == pytest.approx(rate)


@pytest.mark.parametrize(
    ("text", "seconds"), [("1.2ms", 1.2e-3), ("20 us", 20e-6), ("3s", 3.0), ("2min", 120.0), ("5 µs", 5e-6)]
)
def test_durations(text, seconds):
    assert parse_duration(text) == pytest.approx(seconds)


def test_a_rate_that_may_be_bits_or_bytes():
    with pytest.raises(ConfigError, match="may mean bits or bytes: write it like 500Mbit/s or 30GB/s"):
        parse_rate("30gb/s")


@pytest.mark.parametrize("parse", [parse_size, parse_rate, parse_duration, parse_share])
@pytest.mark.parametrize("text", ["", "x", "-1", "1 2", "12 parsecs", "%"])
def test_nonsense_is_refused(parse, text):
    with pytest.raises(ConfigError):
        parse(text)


def test_a_few_bytes_are_no_size():
    """Who writes 5 means 5GiB, and would get a node that keeps nothing."""
    with pytest.raises(ConfigError, match="'5' is not a size: write it like 512MiB"):
        parse_size("5")
    assert parse_size("0") == 0


@given(st.integers(0, 2**50))
def test_formatted_sizes_read_back_within_rounding(size_bytes):
    assert parse_size(format_size(size_bytes)) == pytest.approx(size_bytes, rel=6e-3)


def test_formats():
    assert format_size(24_355_360) == "23.2 MiB"
    assert format_rate(62.5e6) == "500 Mbit/s"
    assert format_duration(1.2e-3) == "1.2 ms"
    assert [format_duration(each_s) for each_s in (1432.0, 0.9997)] == ["1430 s", "1000 ms"]
    assert format_duration(35e-6) == "35 us"


@pytest.mark.parametrize("text", ["65536", "65,536", "64k", "64K", " 64 k", "0.0625m"])
def test_tokens_are_read_as_people_write_them(text):
    assert parse_tokens(text) == 65_536


@pytest.mark.parametrize("text", ["", "0", "-1", "8GiB", "64kb", "many", "1e99", "9" * 400, "nan"])
def test_what_is_no_context_is_refused(text):
    with pytest.raises(ConfigError, match="like 32768 or 64k"):
        parse_tokens(text)


@pytest.mark.parametrize("text", ["32768", "64k", "128 K", "1.5k", "1m"])
def test_a_number_of_tokens_is_not_taken_for_bytes(text):
    with pytest.raises(ConfigError, match=f"--context {text}$"):
        parse_memory_size(text)


def test_a_size_that_means_bytes_is_a_memory_size():
    assert parse_memory_size("512M") == 512_000_000
    assert parse_memory_size("32KiB") == 32_768
    assert parse_memory_size("8589934592") == 8 << 30
