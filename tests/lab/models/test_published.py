"""Published repositories, shrunk, serve; `python -m meshmoe.lab.models.published` tries them all."""

import pytest

from meshmoe.lab.models.published import published, try_published

OFTEN = ("deepseek-ai/DeepSeek-V3", "nvidia/Gemma-4-26B-A4B-NVFP4", "openai/gpt-oss-20b")
REFUSED = {"moonshotai/Kimi-K3": "'kimi_k3'"}


@pytest.mark.slow_after(1)
@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=[] if name in OFTEN else pytest.mark.slow) for name in published()]
)
def test_a_published_repository(name):
    found = try_published(name)
    if name in REFUSED:
        assert f"does not know the architecture {REFUSED[name]}" in found.result
    else:
        assert found.serves, found
