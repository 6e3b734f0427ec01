import shutil

import pytest

from tests.replicas.models import REPLICAS

COVERED_DAYS = ("qwen3.5-2b", "qwen3.6", "gpt-oss", "minimax")
"""`make test-replicas` leaves out these replicas' days, to end within ten minutes. Qwen3.8 has the first two's layers,
encoder and tool calls. Inkling 2 has routed experts, the last two's vocabulary, and reasoning that is always on."""

QUICK_MEMORY_CHECKS = ("qwen3.5-2b-local", "qwen3.5-2b-shared", "gpt-oss-local")
"""For the same reason, it compares ``ps`` with the growth only in these cases."""


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items):
    """Mark the long cases, and leave out the comparisons with Inkling 2, which conda-forge's llama.cpp predates."""
    for item in items:
        if "replicas/test_day.py" in item.nodeid and item.callspec.params["replica"] in COVERED_DAYS:
            item.add_marker(pytest.mark.soak)
        if "replicas/test_memory.py" in item.nodeid and item.callspec.id not in QUICK_MEMORY_CHECKS:
            item.add_marker(pytest.mark.soak)
    items[:] = [
        item for item in items if "replicas/test_llama_cpp.py" not in item.nodeid or "[inkling" not in item.name
    ]


GENERATING = [pytest.param(key, marks=pytest.mark.xdist_group(key)) for key, one in REPLICAS.items() if one.small]


@pytest.fixture(scope="session", params=GENERATING)
def replica(request):
    return REPLICAS[request.param]


@pytest.fixture(scope="session")
def repository(replica, tmp_path_factory):
    """An empty directory for each replica. Its files take gigabytes, so they are deleted before the next one's."""
    directory = tmp_path_factory.mktemp("repository")
    yield directory
    shutil.rmtree(directory)


@pytest.fixture(scope="session")
def model_file(replica, repository):
    """The first file of a small replica, which this writes into `repository`."""
    return replica.write(repository, replica.small)
