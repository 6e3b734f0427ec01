"""Local models while the mesh switches its own."""

import pytest

from tests.node.local.serving_support import loaded, until
from tests.node.local.support import client_of, complete, in_trio, install, tokens_of
from tests.node.support import open_test_mesh


@pytest.mark.slow
@in_trio
async def test_names_keep_their_models_when_the_mesh_switches_to_a_local_one(tiny, tmp_path):
    models, names = tmp_path / "models", ("Org/First", "Org/Second", "Org/Small")
    paths = [install(tiny(seed=seed), models, name) for seed, name in enumerate(names)]
    async with open_test_mesh(tmp_path) as mesh:
        a = await mesh.add("a", paths[0], 1.0, models_dir=models)
        b = await mesh.add("b", None, 1.0)
        await client_of(a, mesh)
        client = await client_of(b, mesh)
        await mesh.settle()
        await until(b.models.status)
        before = [tokens_of(await complete(client, name)) for name in names]
        assert len(set(map(tuple, before))) == 3
        refused = await client.post("/mesh/model", json={"name": "Org/Small"})
        assert (refused.status_code, "Org/Small is on a: run" in refused.text) == (409, True)

        await a.shared.commands.use(paths[1])
        await until(lambda: b.shared.model_name == a.shared.model_name == "Org-Second" and b.status().serving.ready)
        await until(lambda: [model.name for model in b.models.status()] == ["Org/First", "Org/Small"])
        assert [tokens_of(await complete(client, name)) for name in names] == before
        assert tokens_of(await complete(client, "default")) == before[1]
        await until(lambda: sorted(loaded(a)) == ["Org/First", "Org/Small"])
        assert a.models.table.counts["Org/Small"]["loads"] == 1
