"""The recommended models prefill with prefill's kernels, and launch no more kernels than is recorded.

A fallback to a slower kernel computes the same bits, so no other test notices it.
"""

import json
import re
from collections import Counter

import pytest

from tests.native.gpu import recommended_launches
from tests.native.gpu.recommended_launches import MODELS, PROMPT_TOKENS, RECORD, counts_of, launches_of

DECODE_MATMUL = re.compile(r"matvec_|matmul_4_|matmul_16_|top_k_|plain_1_|plain_16_|plain_narrow_")
DECODE_ATTENTION = re.compile(r"attend_(?!prefill_)")

NARROW_WEIGHTS = 1 << 18
"""A matrix with fewer weights, such as a recurrent layer's gates, is too narrow to fill a GPU with large tiles."""


def takes_many_rows_with_a_decode_kernel(launch):
    if DECODE_MATMUL.match(launch.kernel):  # the head gets only the last row, in one tile
        return launch.tiles > 1 and launch.work >= NARROW_WEIGHTS * PROMPT_TOKENS
    return bool(DECODE_ATTENTION.match(launch.kernel))


@pytest.mark.slow
def test_the_recommended_models_keep_their_fast_kernels():
    """All are in one test, because CI may leave out a function's further parameters."""
    record = json.loads(RECORD.read_text())
    assert tuple(record) == MODELS
    fallbacks = {}
    grown = {}
    for name in MODELS:
        found = launches_of(name)
        if slow := list(filter(takes_many_rows_with_a_decode_kernel, found["prefill"])):
            fallbacks[name] = {launch.kernel.rstrip("0123456789") for launch in slow}
        for step, recorded in record[name].items():
            assert found[step], (name, step)
            if len(found[step]) > sum(recorded.values()):
                grown[name, step] = Counter(counts_of(found[step])) - Counter(recorded)
    assert not fallbacks
    assert not grown, f"if these further launches are intended, run `python -m {recommended_launches.__name__}`"
