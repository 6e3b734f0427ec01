"""The code pages in which people's programs save text, and the signs of a text that was read in the wrong one."""

from __future__ import annotations

import re
from functools import cache

from meshmoe.core.system import system

_WESTERN = ("windows-1252", "macintosh", "cp850", "iso-8859-15")

_LANGUAGES = {
    (*_WESTERN, "cp437"): "en",
    ("windows-1250", "iso-8859-2", "cp852", "mac-latin2"): "bs cs hr hu pl ro sk sl sq sr-latn",
    ("windows-1251", "ibm866", "koi8-r", "x-mac-cyrillic"): "ba be bg kk ky mk mn ru sr tg tt",
    ("windows-1251", "ibm866", "koi8-u", "x-mac-cyrillic"): "uk",
    ("windows-1253", "iso-8859-7", "cp737", "mac-greek"): "el",
    ("windows-1254", "cp857", "mac-turkish"): "az tr",
    ("windows-1255", "cp862"): "he",
    ("windows-1256", "cp720"): "ar fa ur",
    ("windows-1257", "cp775", "iso-8859-13"): "et lt lv",
    ("windows-1258",): "vi",
    ("windows-874",): "th",
    ("shift_jis", "euc-jp"): "ja",
    ("euc-kr",): "ko",
    ("gb18030",): "zh",
    ("big5",): "zh-hant zh-hk zh-mo zh-tw",
}
"""The code pages of some languages: that of Windows, and then those of Excel's other CSV formats and of Unix."""

CODE_PAGES = tuple(dict.fromkeys(name for names in _LANGUAGES for name in names))


def code_pages_of(language: str) -> tuple[str, ...]:
    """Return the code pages of a language, or else of this process's locale. That of Windows comes first."""
    subtags = re.split(r"[^a-z]", (language or system.language()).lower())
    by_tag = {tag: names for names, tags in _LANGUAGES.items() for tag in tags.split()}
    return by_tag.get("-".join(subtags[:2])) or by_tag.get(subtags[0], _WESTERN)


def is_implausible(text: str) -> bool:
    """Return whether a text has a spelling that nobody uses.

    A table has too few words for chardet to tell the Western code pages apart. This must rather miss a wrong text than
    reject a right one, because another code page may then be chosen.
    """
    return _implausible().search(text) is not None


@cache
def _implausible() -> re.Pattern[str]:
    letters = [chr(code) for code in range(0xC0, 0x530)]
    upper = "".join(one for one in letters if one.isupper() and one not in "ΩΔ")
    lower = "".join(one for one in letters if one.islower() and one not in "μß")
    latin = "".join(one for one in upper + lower if one < "\u0250" and one not in "Øø")
    letter = f"[A-Za-z{upper}{lower}]"
    spellings = (
        "[\x80-\x9f¤¦¨¯¸ˆ˜ˇ˘˙˚˛˝]",  # control characters, and accents without a letter
        f"[a-z][{upper}]",  # CafÈ
        f"[{lower}][A-Z]",  # 21øC
        f"[A-Z][{upper}][A-Z]?[a-z]",  # OÕNeil and MÅller
        rf"\b[{latin}]\d",  # Û40
        rf"[\u2580-\u2593]\w|\w[\u2580-\u2593]|{letter}[\u2500-\u257f]{letter}",  # 12 m▓
        f"{letter}‚|{letter}[„†‡‰‹›§¶¡¿¢£¥¬©]{letter}",  # Jos‚ and M‡laga
        f"{letter}ⁿ{letter}",  # Mⁿller
        "[A-Z]÷[A-Z]{2}",  # S÷TIO
        r"¡[CF]\b",
    )
    return re.compile("|".join(spellings))
