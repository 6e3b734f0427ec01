"""A large mesh falls into neighborhoods that all of its nodes agree on."""

import pytest

from meshmoe.mesh.placement.neighborhood import neighborhood
from meshmoe.mesh.placement.settings import SETTINGS


def divided(capacities, site=lambda name: 0):
    sites = {}
    for name in capacities:
        sites.setdefault(site(name), []).append(name)
    return {
        name: frozenset(neighborhood(name, capacities, 1000, lambda one: sites[site(one)][:3])) for name in capacities
    }


def nodes(count, capacity_bytes=130):
    return {f"n{at:03d}": capacity_bytes for at in range(count)}


@pytest.mark.parametrize("count", [1, 23, 24, 64, 128])
@pytest.mark.parametrize("capacity_bytes", [40, 130, 5000])
def test_neighborhoods_do_not_overlap_and_each_can_hold_the_model(count, capacity_bytes):
    found = divided(nodes(count, capacity_bytes))
    assert all(name in members for name, members in found.items())
    assert sum(map(len, set(found.values()))) == count
    for members in found.values():
        assert len(members) == count or (len(members) >= SETTINGS.neighbors and len(members) * capacity_bytes >= 1500)


def test_a_new_node_changes_only_its_own_neighborhood():
    before = divided(nodes(100))
    after = divided(nodes(101))
    assert len(set(before.values())) > 3
    assert len(set(before.values()) - set(after.values())) == 1


def test_sites_that_suffice_stay_apart_and_a_small_one_joins_another():
    found = divided(nodes(31), site=lambda name: int(name[1:]) // 14)
    assert found["n014"] == {f"n{at:03d}" for at in range(14, 28)}
    assert found["n030"] == found["n000"] == nodes(31).keys() - found["n014"]
