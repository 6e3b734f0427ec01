"""However often a response is begun again, and however it is cut into pieces, each item is passed on once."""

from itertools import batched

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshmoe.api.replay import Delivered
from meshmoe.core.errors import NotReadyError


@given(st.text(), st.lists(st.tuples(st.integers(0, 20), st.integers(1, 5))))
def test_a_repeated_response_is_passed_on_once(text, failures):
    delivered = Delivered()
    passed_on = []
    for length, piece_length in [*failures, (len(text), 3)]:
        delivered.restart()
        for piece in batched(text[:length], piece_length, strict=False):
            passed_on += delivered.add(piece)
    delivered.finish()
    assert "".join(passed_on) == text


@pytest.mark.parametrize("repeated", ["abx", "x", "ab"])
def test_another_response_or_a_shorter_one_is_refused(repeated):
    delivered = Delivered()
    delivered.add("abc")
    delivered.restart()
    with pytest.raises(NotReadyError, match="another response"):
        delivered.add(repeated)
        delivered.finish()
