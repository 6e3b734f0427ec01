"""Tells other nodes by gossip what this node is, how full and how fast it is, and how far it is from others."""

from __future__ import annotations

from typing import Literal

from meshmoe import __version__
from meshmoe.gossip.messages import LINKS_MAX, Link, Links, Load, NodeInfo
from meshmoe.node.cluster.network import Network
from meshmoe.node.instance.worker import Worker
from meshmoe.node.model_source import ModelSource

State = Literal["starting", "serving", "leaving"]

CHANGE_SHARE_MIN = 0.15
"""Less than this is noise, and not worth the bytes of a delta to every node."""


def announce(
    network: Network,
    state: State,
    source: ModelSource | None,
    worker: Worker | None,
) -> None:
    """Tell what has changed; gossip leaves out the rest."""
    times, gpu = (None, None) if worker is None else (worker.times, worker.engine.backend.gpu)
    info = NodeInfo(
        state=state,
        endpoints=network.endpoints,
        software=__version__,
        model_digest=source.manifest.model_digest if source is not None else None,
        capacity_bytes=worker.custody.memory_bytes if worker is not None else 0,
        expert_call_us=round(1e6 * times.call_s) if times is not None else 0,
        stores_model=source is not None and source.whole,
        spans=worker is not None and worker.shares_layers,
        read_bytes_per_s=worker.read_bytes_per_s if worker is not None else 0,
        maps=worker is not None and worker.maps_experts,
        expert_rows_per_s=worker.expert_rows_per_s if worker is not None else 0,
        card_bytes=gpu.room_bytes if gpu is not None else 0,
        memory_bytes_per_s=worker.memory_bytes_per_s if worker is not None else 0,
        arithmetic=network.basis.arithmetic if network.basis is not None else "",
        relays=worker is not None and worker.relay_links is not None,
        stranded=worker.custody.stranded if worker is not None else (),
    )
    network.gossip.publish(info)
    if worker is None:
        return
    pool, calls = worker.pool, worker.engine.stats().peer_calls
    queue_us = round(calls * 1e6 * times.call_s) if times is not None else 0
    load = Load(pool.free_bytes, pool.used_bytes, queue_calls=calls, queue_us=queue_us)
    network.gossip.publish(load, *_link_news(network))


def _link_news(network: Network) -> list[Links]:
    """The links to other members (the first 256 by name), unless the mesh knows them well enough."""
    links, peers = {}, network.peers
    for peer in sorted(network.membership.present())[:LINKS_MAX]:
        estimate, link_s = network.membership.machine.rtt(peer), peers.link_s(peer)
        if estimate is not None and link_s is not None:
            rate = round(peers.rate_bytes_per_s(peer) or 0)
            links[peer] = Link(peer, round(1000 * estimate.median_ms), rate, round(1e6 * link_s))
    own = network.gossip.view.nodes.get(peers.node)
    told = own.links if own is not None else {}
    if links.keys() == told.keys() and all(_alike(link, told[peer]) for peer, link in links.items()):
        return []
    return [Links(list(links.values()))]


def _alike(now: Link, told: Link) -> bool:
    # A busy box makes round trips longer by a millisecond, and then not again.
    figures = ((link.rtt_us + 10_000, link.rate_bytes_per_s, link.least_us) for link in (now, told))
    return all(abs(a - b) <= CHANGE_SHARE_MIN * max(a, b) for a, b in zip(*figures, strict=True))
