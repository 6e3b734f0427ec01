"""The rule that chooses an expert's form."""

from dataclasses import replace
from random import Random

import pytest

from meshmoe.model.store.forms import Conditions, Form, form_of

NODE = Conditions(
    origin="download",
    packed_copy="auto",
    has_gpu=False,
    can_page=True,
    packed_bytes=(10, 10, 10),
    compact_bytes=(7, 5, 10),
    capacity_bytes=60,
    ram_bytes=60,
    planned=(2, 2, 2),
)


@pytest.mark.parametrize(
    ("change", "form"),
    [
        ({}, Form.RAM),
        ({"ram_bytes": 59}, Form.MAPPED),
        ({"has_gpu": True}, Form.MAPPED),
        ({"packed_copy": "on"}, Form.MAPPED),
        ({"repays_copy": True}, Form.MAPPED),
        ({"repays_copy": True, "packed_copy": "off"}, Form.RAM),
        ({"origin": "user"}, Form.MAPPED),
        ({"origin": "user", "packed_copy": "off"}, Form.RAM),
        ({"origin": "peers", "packed_copy": "off"}, Form.MAPPED),
        ({"origin": "peers", "capacity_bytes": 0}, Form.MAPPED),
        ({"origin": "peers", "capacity_bytes": 0, "can_page": False}, Form.COMPACT),
    ],
)
def test_the_forms_that_the_manual_promises(change, form):
    assert form_of(0, replace(NODE, **change)) is form


def test_a_download_maps_the_experts_that_it_holds_beyond_its_ram():
    assert [form_of(0, NODE, held_bytes) for held_bytes in (60, 61)] == [Form.RAM, Form.MAPPED]


@pytest.mark.parametrize("change", [{}, {"ram_bytes": 59}, {"has_gpu": True}, {"origin": "peers"}])
def test_a_packed_copy_is_put_off_only_where_it_is_a_second_copy_that_saves_no_memory(change):
    node = replace(NODE, packed_copy="on", **change)
    assert form_of(0, node, is_hurried=True) is (Form.MAPPED if change else Form.RAM)


def test_only_as_many_layers_as_necessary_are_compact():
    chosen = [replace(NODE, can_page=False, capacity_bytes=size).compact_layers for size in (60, 50, 49, 0)]
    assert chosen == [set(), {1}, {0, 1}, {0, 1}]


def test_a_node_that_cannot_page_fits_its_plan_whenever_compact_experts_would():
    rng = Random(0)
    for _ in range(500):
        packed = tuple(rng.randint(5, 20) for _ in range(5))
        compact = tuple(rng.choice([size, rng.randint(1, size)]) for size in packed)
        planned = tuple(rng.randrange(4) for _ in packed)
        least_bytes = sum(count * size for count, size in zip(planned, compact, strict=True))
        capacity_bytes = least_bytes + rng.randrange(40)
        node = replace(
            NODE,
            can_page=False,
            packed_bytes=packed,
            compact_bytes=compact,
            planned=planned,
            capacity_bytes=capacity_bytes,
        )
        sizes = [(compact if form_of(layer, node) is Form.COMPACT else packed)[layer] for layer in range(5)]
        assert sum(count * size for count, size in zip(planned, sizes, strict=True)) <= capacity_bytes
