"""Reads the ``gpu`` of a node in a topology file, such as ``2x RTX 3090``, ``RTX 4060 Ti 8GB`` or ``12GB``."""

from __future__ import annotations

import difflib
import re
from typing import NamedTuple

from meshmoe.core.errors import ConfigError
from meshmoe.core.units import parse_size

_MODELS = {
    "GTX 1650": (4, 128),
    "GTX 1650 Super": (4, 192),
    "GTX 1660": (6, 192),
    "GTX 1660 Super": (6, 336),
    "GTX 1660 Ti": (6, 288),
    "RTX 2060": (6, 336),
    "RTX 2060 Super": (8, 448),
    "RTX 2070": (8, 448),
    "RTX 2070 Super": (8, 448),
    "RTX 2080": (8, 448),
    "RTX 2080 Super": (8, 496),
    "RTX 2080 Ti": (11, 616),
    "Titan RTX": (24, 672),
    "RTX 3050": (8, 224),
    "RTX 3060": (12, 360),
    "RTX 3060 Ti": (8, 448),
    "RTX 3070": (8, 448),
    "RTX 3070 Ti": (8, 608),
    "RTX 3080": (10, 760),
    "RTX 3080 Ti": (12, 912),
    "RTX 3090": (24, 936),
    "RTX 3090 Ti": (24, 1008),
    "RTX 4060": (8, 272),
    "RTX 4060 Ti": (8, 288),
    "RTX 4070": (12, 504),
    "RTX 4070 Super": (12, 504),
    "RTX 4070 Ti": (12, 504),
    "RTX 4070 Ti Super": (16, 672),
    "RTX 4080": (16, 717),
    "RTX 4080 Super": (16, 736),
    "RTX 4090": (24, 1008),
    "RTX 5050": (8, 320),
    "RTX 5060": (8, 448),
    "RTX 5060 Ti": (8, 448),
    "RTX 5070": (12, 672),
    "RTX 5070 Ti": (16, 896),
    "RTX 5080": (16, 960),
    "RTX 5090": (32, 1792),
    "RTX A2000": (6, 288),
    "RTX A4000": (16, 448),
    "RTX A5000": (24, 768),
    "RTX A6000": (48, 768),
    "RTX 6000 Ada": (48, 960),
    "RTX Pro 6000": (96, 1792),
    "T4": (16, 320),
    "A10": (24, 600),
    "A40": (48, 696),
    "L4": (24, 300),
    "L40S": (48, 864),
    "A100": (40, 1555),
    "H100": (80, 3350),
    "H100 PCIe": (80, 2000),
    "H200": (141, 4800),
    "RX 6500 XT": (4, 144),
    "RX 6600": (8, 224),
    "RX 6600 XT": (8, 256),
    "RX 6650 XT": (8, 280),
    "RX 6700": (10, 320),
    "RX 6700 XT": (12, 384),
    "RX 6750 XT": (12, 432),
    "RX 6800": (16, 512),
    "RX 6800 XT": (16, 512),
    "RX 6900 XT": (16, 512),
    "RX 6950 XT": (16, 576),
    "RX 7600": (8, 288),
    "RX 7600 XT": (16, 288),
    "RX 7700 XT": (12, 432),
    "RX 7800 XT": (16, 624),
    "RX 7900 GRE": (16, 576),
    "RX 7900 XT": (20, 800),
    "RX 7900 XTX": (24, 960),
    "RX 9060 XT": (8, 320),
    "RX 9070": (16, 640),
    "RX 9070 XT": (16, 640),
    "Radeon AI Pro R9700": (32, 640),
    "Arc A380": (6, 186),
    "Arc A580": (8, 512),
    "Arc A750": (8, 512),
    "Arc A770": (8, 512),
    "Arc B570": (10, 380),
    "Arc B580": (12, 456),
    "Arc Pro B60": (24, 456),
    "Radeon 680M": (0, 0),
    "Radeon 780M": (0, 0),
    "Radeon 890M": (0, 0),
    "Radeon 8060S": (0, 256),
    "Arc 130V": (0, 0),
    "Arc 140V": (0, 0),
    "Strix Halo": (0, 256),
    "DGX Spark": (0, 273),
    "unified": (0, 0),
}
"""The nominal memory in GiB and peak bandwidth in GB/s. A memory of 0 is the machine's RAM. Of a model that is sold
with several sizes, this is the usual one or the smallest."""

_VARIANT_RATES = {
    ("RTX 3050", 6): 168,
    ("RTX 3060", 8): 240,
    ("RTX 3080", 12): 912,
    ("A100", 80): 1935,
    ("Arc A770", 16): 560,
}
"""The bandwidths of the models whose other size has another one."""

_MAKERS = (
    re.compile(r"nvidia|geforce|[rg]tx|tesla", re.I),
    re.compile(r"amd|radeon|rx", re.I),
    re.compile(r"intel|arc", re.I),
)
"""The words that only say who makes a GPU."""

_UNSUPPORTED = re.compile(
    r"apple|\bm[1-9]\b|gtx[\s-]*(?:\d{3}|10\d\d)(?!\d)|\b(?:[kmp][468]0|[pv]100)\b|vega|\brx[\s-]*(?:\d{3}|5[3-7]00)(?!\d)",
    re.I,
)
"""Apple's GPUs, and well-known ones from before NVIDIA's Turing and AMD's RDNA 2."""

# A bare M or a large number before G belongs to a name, as in Radeon 780M and Ryzen 8700G.
_SIZE = re.compile(
    r"(?:(?<![\w.])|(?<=\b\dx))(?:\d{1,3}(?:[.,]\d+)?\s*g(?:i?b)?|\d+\s*mi?b|\A\d{4,}\s*m\Z)(?!\w|/s)", re.I
)
_COUNT = re.compile(r"\A(\d{1,2})\s*[x×*]|\A(\d)\s+(?=\S)|(?<![a-z])[x×*]\s*(\d{1,2})\Z|\s(\d)\s*[x×]\Z", re.I)
_COUNT_WORDS = {"dual": "2x", "two": "2x", "three": "3x", "four": "4x", "quad": "4x"}
_FILLER = re.compile(r"\((?:r|tm)\)|\b(?:v?ram|gddr\w*|hbm\w*|graphics|gpu|with|of)\b|[(),]", re.I)


class GpuModel(NamedTuple):
    """The GPUs of one machine.

    Attributes:
        units: The number of equal GPUs.
        memory_bytes: The memory of each; 0 if it is the machine's RAM.
        bytes_per_s: The peak bandwidth of that memory; 0 if it is unknown.
    """

    units: int
    memory_bytes: int
    bytes_per_s: float


def parse_gpu(text: str) -> GpuModel | None:
    """Read a GPU's name, the size of its memory, or both. With a size, any name will do. Returns None for ``none``.

    Raises:
        ConfigError: The name is unknown and there is no size, the size is impossible, or the GPUs are unequal.
    """
    if text.strip().lower() == "none":
        return None
    units, name, size = _split(text)
    known = _known(name)
    if known is None and not size and not is_unsupported(text):
        raise ConfigError(f"gpu {text!r:.60} is not known: {_advice(units, name)}")
    memory_gib, rate_gb = (0, 0) if known is None else _MODELS[known]
    if size and known and not memory_gib:
        raise ConfigError(f"gpu {text!r:.60} uses the machine's RAM: write {known!r}, and give the size as ram")
    memory_bytes = _nominal_bytes(size) if size else memory_gib << 30
    if size and memory_bytes < 1 << 30:
        raise ConfigError(f"gpu {text!r:.60} has too little memory: write its size like '12GB'")
    return GpuModel(units, memory_bytes, 1e9 * _VARIANT_RATES.get((known or "", memory_bytes >> 30), rate_gb))


def is_unsupported(text: str) -> bool:
    """Return whether a text names a GPU that no node would use."""
    return _UNSUPPORTED.search(text) is not None


def _split(text: str) -> tuple[int, str, str]:
    """Split a text into the number of GPUs, the name and the size. Raises `ConfigError` unless they are equal GPUs."""
    sizes = _SIZE.findall(text.strip())
    words = _FILLER.sub(" ", _SIZE.sub(" ", text.strip())).split()
    rest = " ".join(_COUNT_WORDS.get(word.lower(), word) for word in words)
    count = _COUNT.search(rest)
    units = 1 if count is None else int(next(filter(None, count.groups())))
    name = _COUNT.sub("", rest, count=1).strip(" -")
    if not units or len(sizes) > 1 or re.search(r"[+&]\s*\w*\s*\d{3}|\band\b|\d{4}\D+\d{4}", name, re.I):
        raise ConfigError(
            f"gpu {text!r:.60} is not one kind of GPU: write equal ones like '2x RTX 3090', and for unequal ones give "
            "their total memory, like '36GB'"
        )
    return units, name, "".join(sizes)


def _key(name: str) -> str:
    for maker in _MAKERS:
        name = maker.sub("", name)
    return re.sub(r"[\s_-]", "", name.lower())


def _of_same_maker(name: str) -> dict[str, str]:
    """Return the models by their keys, without those of another maker than the one that a name mentions."""
    others = [maker for maker in _MAKERS if not maker.search(name)]
    if len(others) == len(_MAKERS):
        others = []
    return {_key(known): known for known in _MODELS if not any(maker.search(known) for maker in others)}


def _known(name: str) -> str | None:
    return _of_same_maker(name).get(_key(name))


def _advice(units: int, name: str) -> str:
    """Say how to write an unknown name. Only a slip of the hand is corrected, since a similar name is another GPU."""
    count = f"{units}x " if units > 1 else ""
    if not name or (name.isdecimal() and len(name) < 3):
        return f"give its memory, like '{count}{name or 12}GB'"
    # No model's number ends in another digit than 0, and a word that is merely missing or added means another model.
    key = re.sub(r"(?<=\d{3})[1-9]", "0", _key(name))
    models = _of_same_maker(name)
    alike = [one for one in models if re.findall(r"\d+", one) == re.findall(r"\d+", key) and len(one) == len(key)]
    near = difflib.get_close_matches(key, alike, 1, 0.8)
    hint = f"did you mean {count + models[near[0]]!r}? Otherwise " if near else ""
    return f"{hint}add its memory, like '{count}{name:.40} 12GB'"


def _nominal_bytes(size: str) -> int:
    """Read the size of a GPU's memory. Vendors write GB for GiB."""
    return parse_size(re.sub(r"(?i)([gm])i?b?$", r"\1iB", size.replace(",", ".")))
