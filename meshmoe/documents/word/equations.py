"""Writes Word's equations on one line, as in ``x=(−b±√(b^2−4ac))/(2a)``."""

from __future__ import annotations

import re
from collections.abc import Callable
from xml.etree.ElementTree import Element

from meshmoe.documents.word.package import is_on, setting

_TEMPLATES = {
    "sSup": "{E}^{Sup}",
    "sSub": "{E}_{Sub}",
    "sSubSup": "{E}_{Sub}^{Sup}",
    "sPre": " _{Sub}^{Sup} {E}",
    "limLow": "{e}_{Lim}",
    "limUpp": "{e}^{Lim}",
    "func": " {fName} {E}",
    "bar": "bar({e})",
}
"""A field is a child's name. With a capital letter, it is put in parentheses unless it is a single term."""


def equation_text(element: Element, run_text: Callable[[Element], str]) -> str:
    """Return the text of an equation, or of a part of it. ``run_text`` returns what a reader sees of a run."""
    tag = element.tag
    if tag == "r":
        return run_text(element)
    if tag in ("del", "moveFrom", "Fallback"):
        return ""
    children = [(child.tag, equation_text(child, run_text)) for child in element if not child.tag.endswith("Pr")]
    if element.findtext(".//t", "").strip() and not any(text.strip() for _, text in children):
        return ""  # the bars and brackets of hidden text
    parts = dict.fromkeys(("e", "sub", "sup", "lim", "fName", "num", "den", "deg"), "") | dict(children)
    terms = {name.capitalize(): _term(text) for name, text in parts.items()}
    texts = [text for _, text in children]

    def option(name: str, default: str) -> str:
        value = setting([element], f"{tag}Pr/{name}")
        return default if value is None else value

    if tag in _TEMPLATES:
        text = _TEMPLATES[tag].format_map(parts | terms)
        return f" {text} " if _touches_digits(text) else text
    match tag:
        case "f" if option("type", "bar") == "noBar":
            return f"{parts['num']} over {parts['den']}"
        case "f":
            return f" {terms['Num']}/{terms['Den']} "
        case "rad":
            return f"root({parts['deg']}, {parts['e']})" if parts["deg"] else f"√({parts['e']})"
        case "nary":
            limits = "".join(sign + terms[name] for sign, name in (("_", "Sub"), ("^", "Sup")) if terms[name])
            return f"{option('chr', '∫')}{limits} {parts['e']}"
        case "d":
            return option("begChr", "(") + option("sepChr", "|").join(texts) + option("endChr", ")")
        case "acc":
            return parts["e"] + option("chr", "\u0302")
        case "phant" if setting([element], "phantPr/show") and not is_on([element], "phantPr/show"):
            return ""
    separator = {"mr": ", ", "m": "; ", "eqArr": "; ", "oMathPara": "; "}.get(tag, "")
    # The spaces at the ends stay, because they keep a fraction apart from a number in the text before it.
    return re.sub(r"\s+", " ", separator.join(texts))


def _term(text: str) -> str:
    text = text.strip()
    return text if re.fullmatch(r"[\d.,]*|.|\([^()]*\)", text) else f"({text})"


def _touches_digits(text: str) -> bool:
    """Return whether a digit of the neighboring terms could be taken for a part of this one."""
    return text[-1:].isdigit()
