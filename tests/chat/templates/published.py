"""The chat templates in llama.cpp's tree."""

from meshmoe.lab.models.tiny import byte_tokenizer
from tests.chat.templates.calls import canonical
from tests.replicas.tools import downloaded

UNUSABLE = (
    # These are for speech or translation, or need variables of their own.
    "-tts",
    "translategemma",
    "firefunction",
    # These use what llama.cpp's Jinja has and transformers' does not.
    "Kimi-K2-Instruct",
    "Kimi-K2-Thinking",
    "llama-cpp-deepseek-r1",
)


def tokenizers():
    """Yield the name of each template, and a tokenizer that has it."""
    paths = sorted(downloaded("llama-models/templates").glob("*.jinja"))
    assert len(paths) > 50
    for path in paths:
        if not any(part in path.stem for part in UNUSABLE):
            tokenizer = byte_tokenizer()
            tokenizer.chat_template = path.read_text(encoding="utf-8")
            yield path.stem, tokenizer


def can_write(name, arguments):
    """Return whether a template's text still tells the arguments from all others."""
    text = canonical(arguments)
    if name.startswith("LFM2.5-"):  # Some of these do not escape strings.
        return "\\\\" not in text and '\\"' not in text
    if name == "MiniMax-M3":  # It omits null, and writes nothing for an empty list or object.
        return not any(part in text for part in ("null", "[]", "{}"))
    return True
