"""Responses, keys and metrics agree on time and tokens, for every kind of model."""

import pytest
import trio
from prometheus_client.parser import text_string_to_metric_families

from meshmoe.engine.generation import FinishEvent, GenerationStats
from meshmoe.mesh.gossip.usage import KeyUsage
from meshmoe.node.local.registry import ModelRegistry
from meshmoe.node.serving import metering
from tests.encoders.embedding_files.embedding_models import make_model
from tests.node.local.support import client_of, complete, in_trio, install
from tests.node.support import open_test_mesh

LOAD_S = 0.2


def test_a_finished_generation_has_all_of_its_requests_time(monkeypatch):
    now_s = 100.0
    monkeypatch.setattr(metering, "perf_counter", lambda: now_s)
    meter = metering.RequestMeter(KeyUsage(""), waited_s=1.0)
    now_s += 2
    meter.end_queuing()
    with meter.loading():
        now_s += 40
    stats = GenerationStats(queue_s=0.5)
    with pytest.raises(GeneratorExit), meter.computing() as note:
        now_s += 7
        note(FinishEvent(reason="length", text="", stats=stats))
        raise GeneratorExit  # The client goes as soon as it has the end.
    assert (stats.queue_s, stats.load_s, stats.total_s) == (3.5, 40, 50)
    assert +meter.model.outcomes == {"finished": 1}


@pytest.mark.slow
@in_trio
async def test_every_kind_of_model_counts_its_loading_and_its_tokens(tiny, tmp_path, monkeypatch):
    use = ModelRegistry.use

    class SlowUse:
        def __init__(self, using):
            self.using = using

        async def __aenter__(self):
            await trio.sleep(LOAD_S)
            return await self.using.__aenter__()

        async def __aexit__(self, *error):
            return await self.using.__aexit__(*error)

    monkeypatch.setattr(ModelRegistry, "use", lambda *arguments, **options: SlowUse(use(*arguments, **options)))
    models = tmp_path / "models"
    install(tiny(seed=1), models, "Org/Small")
    install(make_model(tmp_path / "bert"), models, "Org/Vectors")
    async with open_test_mesh(tmp_path) as mesh:
        client = await client_of(await mesh.add("a", tiny(), 1.0, models_dir=models), mesh)
        expected = {}
        for name, label in (("default", ""), ("small", "Org/Small")):
            body = {"model": name, "prompt": "Hi", "raw": True, "stream": False, "options": {"num_predict": 2}}
            answer = (await client.post("/api/generate", json=body)).json()
            parts = sum(answer[f"{part}_duration"] for part in ("load", "prompt_eval", "eval"))
            assert answer["total_duration"] > parts > answer["load_duration"] > 1e9 * LOAD_S
            loaded = (await client.post("/api/generate", json={"model": name})).json()
            assert loaded["total_duration"] > loaded["load_duration"] > 1e9 * LOAD_S
            choices = (await complete(client, name, n=2)).json()
            assert choices["meshmoe"]["load_s"] > LOAD_S
            expected[label, "prompt"] = answer["prompt_eval_count"] + choices["usage"]["prompt_tokens"]
            expected[label, "completion"] = answer["eval_count"] + choices["usage"]["completion_tokens"]
        answer = (await client.post("/api/embed", json={"model": "vectors", "input": ["a", "b c"]})).json()
        assert answer["total_duration"] > answer["load_duration"] > 1e9 * LOAD_S
        expected |= {("Org/Vectors", "prompt"): answer["prompt_eval_count"], ("Org/Vectors", "completion"): 0}
        families = text_string_to_metric_families((await client.get("/metrics")).text)
    samples = [sample for family in families for sample in family.samples]
    by_model = [one for one in samples if one.name in ("meshmoe_tokens_total", "meshmoe_local_model_tokens_total")]
    assert {(one.labels.get("model", ""), one.labels["kind"]): one.value for one in by_model} == expected
    assert sum(one.value for one in samples if one.name == "meshmoe_key_tokens_total") == sum(expected.values())
    (first_token_s,) = (one.value for one in samples if one.name == "meshmoe_time_to_first_token_seconds_sum")
    assert first_token_s > 3 * LOAD_S
