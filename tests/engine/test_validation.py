"""A context that has shrunk for a while neither blames the client nor shortens a response."""

from types import SimpleNamespace

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from meshmoe.core.errors import CapacityError, RequestError
from meshmoe.engine.generation import GenerationRequest
from meshmoe.engine.validation import check_request
from tests.node.support import SEEDED

MODEL = SimpleNamespace(context_length=100, vocabulary_size=256)
TOKENS = st.integers(1, 120)


@given(length=TOKENS, now=TOKENS, before=TOKENS)
@example(length=30, now=32, before=64)
@example(length=32, now=32, before=64)
def test_a_request_is_judged_by_the_longer_context_or_told_that_it_has_shrunk(length, now, before):
    request = GenerationRequest(prompt_ids=(1,) * length, sampling=SEEDED)
    room = min(MODEL.context_length, max(now, before)) - length
    if room > 0 and length < now:
        assert check_request(request, MODEL, now, before) == min(room, SEEDED.max_tokens)
    else:
        with pytest.raises(CapacityError if room > 0 else RequestError):
            check_request(request, MODEL, now, before)
