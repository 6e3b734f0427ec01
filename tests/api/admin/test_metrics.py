from __future__ import annotations

from msgspec.structs import replace
from prometheus_client.parser import text_string_to_metric_families

from meshmoe import __version__
from meshmoe.engine.generation import GenerationStats
from meshmoe.status.groups import GroupsStatus, GroupStatus
from meshmoe.status.schema import GpuStatus
from tests.api.serving import Served


def scrape(served: Served) -> dict[tuple[str, str], float]:
    with served.client() as client:
        response = client.get("/metrics")
    assert response.status_code == 200
    assert response.headers["content-type"] == "text/plain; version=0.0.4; charset=utf-8"
    return {
        (sample.name, ",".join(sample.labels.values())): sample.value
        for family in text_string_to_metric_families(response.text)
        for sample in family.samples
    }


def test_what_prometheus_reads(served: Served) -> None:
    usage = served.service.usage.shared_models
    for took_s in (0.0004, 0.003, 0.0031, 700.0):
        usage.between_tokens.observe(took_s)
    usage.first_token.observe(0.25)
    usage.prompt_tokens = 3
    usage.completion_tokens = 7
    usage.add(GenerationStats(decode_rounds=12, expert_calls_remote=9))
    samples = scrape(served)
    assert samples["meshmoe_tokens_total", "completion"] == 7
    assert samples["meshmoe_tokens_total", "prompt"] == 3
    assert samples["meshmoe_rounds_total", "decode"] == 12
    assert samples["meshmoe_expert_calls_total", "remote"] == 9
    assert samples["meshmoe_inter_token_seconds_bucket", "0.0005"] == 1
    assert samples["meshmoe_inter_token_seconds_bucket", "0.005"] == 3
    assert samples["meshmoe_inter_token_seconds_bucket", "60.0"] == 3
    assert samples["meshmoe_inter_token_seconds_bucket", "+Inf"] == 4
    assert samples["meshmoe_inter_token_seconds_count", ""] == 4
    assert samples["meshmoe_time_to_first_token_seconds_sum", ""] == 0.25
    assert samples["meshmoe_peer_sent_bytes_total", "b-with-a-longer-name"] == 123_456
    assert samples["meshmoe_peer_rtt_seconds", "b-with-a-longer-name"] == 0.00125
    assert samples["meshmoe_nodes", "suspect"] == 1
    assert samples["meshmoe_nodes", "dead"] == 0
    assert samples["meshmoe_experts_covered", ""] == 7
    assert samples["meshmoe_migrations_total", "given"] == 3
    assert samples["meshmoe_faults_total", "timeouts"] == 2
    assert samples["meshmoe_event_loop_late_seconds", ""] == 0.0015
    assert samples["meshmoe_node_info", f"edge-12m,a,{__version__}"] == 1
    assert "meshmoe_hit_ratio" not in {name for name, _ in samples}


def test_groups_have_metrics(served: Served) -> None:
    groups = [GroupStatus(["c", "d", "e"], "0-3"), GroupStatus(["a", "b"], "4-7", [0.6, 0.4], 1.5)]
    status = replace(served.service.status(), groups=GroupsStatus(groups=groups, waited_s=2.5, failures=3))
    served.service.status = lambda: status
    found = {name: value for (name, _), value in scrape(served).items() if "_group_" in name}
    assert found == {
        "meshmoe_group_members": 2,
        "meshmoe_group_speedup": 1.5,
        "meshmoe_group_wait_seconds_total": 2.5,
        "meshmoe_group_failures_total": 3,
        "meshmoe_group_blocked_peers": 0,
    }


def test_the_gpus_hit_ratio_appears_with_its_first_call(served: Served) -> None:
    status = replace(served.service.status(), gpu=GpuStatus(name="a GPU", memory_bytes=8, experts=1, expert_bytes=2))
    served.service.status = lambda: status
    assert ("meshmoe_gpu_hit_ratio", "") not in scrape(served)
    status.gpu.served_share = 0.93
    assert scrape(served)["meshmoe_gpu_hit_ratio", ""] == 0.93


def test_health(served: Served) -> None:
    with served.client() as client:
        assert client.get("/health").json() == {"status": "ok", "reason": ""}
