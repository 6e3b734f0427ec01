"""The manual documents every request field that means something here."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
from openai.types import completion_create_params as completions
from openai.types.chat import completion_create_params as chats
from openai.types.responses import response_create_params as responses

from meshmoe.api.openai.completions import CompletionBody
from meshmoe.api.openai.response_input import ResponsesBody, as_chat
from meshmoe.api.prompt.unsupported_fields import _REFUSED
from meshmoe.chat.chat_body import ChatBody
from meshmoe.core.errors import RequestError

DOCS = Path(__file__).parents[3] / "docs"
UNSUPPORTED = (DOCS / "reference.md").read_text(encoding="utf-8").partition("## Unsupported request fields")[2]
PAGE = (DOCS / "api.md").read_text(encoding="utf-8") + UNSUPPORTED


def test_all_fields_are_documented() -> None:
    told = {name.split(".")[0] for name in re.findall(r"`([^`\n]+)`", re.sub(r"```.*?```", "", PAGE, flags=re.DOTALL))}
    known = {name for body in (ChatBody, CompletionBody, ResponsesBody) for name in body.__struct_fields__}
    of_the_official_client = {
        *chats.CompletionCreateParamsBase.__annotations__,
        *completions.CompletionCreateParamsBase.__annotations__,
        *responses.ResponseCreateParamsBase.__annotations__,
    }
    assert (known | _REFUSED.keys() | of_the_official_client) - told == set()


def test_what_all_endpoints_support_is_not_refused() -> None:
    bodies = (ChatBody, CompletionBody, ResponsesBody)
    assert not _REFUSED.keys() & set.intersection(*(set(body.__struct_fields__) for body in bodies))


def test_logprobs_are_the_only_inclusion_that_is_refused() -> None:
    as_chat(ResponsesBody(input="Hi", include=["reasoning.encrypted_content"]), [])
    with pytest.raises(RequestError, match="log-probabilities"):
        as_chat(ResponsesBody(input="Hi", include=["message.output_text.logprobs"]), [])
