"""Publishes this node's state, hardware, load, speed and link measurements through gossip."""

from __future__ import annotations

from functools import cache
from typing import Literal

from meshmoe import __version__
from meshmoe.core.ids import NodeId
from meshmoe.core.resources import cores, memory
from meshmoe.engine.kvcache.blocks import ROWS_MAX
from meshmoe.loading.source import ModelSource
from meshmoe.memory.needs import MemoryOffer
from meshmoe.mesh.gossip.deletions import deletions_to_publish
from meshmoe.mesh.gossip.values import (
    DISK_PROBLEM_CHARS_MAX,
    ROUTED_NODES_MAX,
    SLOW_PATH_BYTES_MAX,
    SLOW_PATHS_MAX,
    ApiAccess,
    Hardware,
    Link,
    Links,
    Load,
    NodeInfo,
    RoutedWork,
)
from meshmoe.network.network import Network
from meshmoe.node.serving.account import MemoryAccount, Usage
from meshmoe.node.serving.leases import KV_CACHE
from meshmoe.node.worker import Worker
from meshmoe.state.deleted_chats import DeletedChats

type State = Literal["starting", "serving", "leaving"]

_CHANGE_SHARE_MIN = 0.15
"""A link measurement that changes by less than this fraction is noise, and not worth an update to every node."""

_IDLE_CHANGE_SHARE_MIN = 0.6
"""The same on an idle node, whose round trips vary with the sleep states of the CPUs."""

_OFFER_CHANGE_SHARE_MIN = 0.03
"""The same for free memory."""

_GPU_NAME_CHARS_MAX = 200


def announce(
    network: Network,
    state: State,
    source: ModelSource | None,
    worker: Worker | None,
    api: ApiAccess | None,
    offer: MemoryOffer | None,
) -> None:
    """Publish the node's current state. Gossip sends only the entries that have changed.

    ``offer`` is the memory that the node would have for another model, if that is known.
    """
    offer = None if offer is None else _steady_offer(network, offer)
    times, gpu = (None, None) if worker is None else (worker.rates.times, worker.engine.backend.gpu)
    if worker is not None:
        worker.rates.sample_gpu_misses()
    has_deleted = worker is not None and len(worker.custody.on_disk) < len(worker.model.experts)
    info = NodeInfo(
        state=state,
        endpoints=network.endpoints,
        software=__version__,
        model_digest=source.manifest.model_digest if source is not None else None,
        capacity_bytes=worker.custody.budget.memory_bytes if worker is not None else 0,
        expert_call_us=round(1e6 * times.call_s) if times is not None else 0,
        stores_model=source is not None and source.whole and not has_deleted,
        spans=worker is not None and worker.shares_layers,
        read_bytes_per_s=worker.rates.read_bytes_per_s if worker is not None else 0,
        maps=worker is not None and worker.maps_experts,
        expert_rows_per_s=worker.rates.expert_rows_per_s if worker is not None else 0,
        card_bytes=gpu.capacity_bytes if gpu is not None else 0,
        memory_bytes_per_s=worker.rates.memory_bytes_per_s if worker is not None else 0,
        arithmetic=network.basis.arithmetic if network.basis is not None else "",
        relays=worker is not None and worker.relay_links is not None,
        hardware=_hardware("", 0, 0) if gpu is None else _hardware(gpu.name, gpu.memory_bytes, gpu.unified_bytes),
        mtp_digest=worker.mtp_digest if worker is not None else None,
        compact_percent=worker.compact_percent if worker is not None else 100,
        api=api,
        disk_bytes_per_s=worker.rates.disk_bytes_per_s if worker is not None else 0,
        memory_rows_per_s=worker.rates.memory_rows_per_s if worker is not None else 0,
        slowdown_percent=min(100_000, round(100 * worker.rates.slowdown)) if worker is not None else 100,
        moves_kv=worker is None or worker.moves_kv,
        chunk_rows_max=worker.engine.backend.pipeline_rows_max if worker is not None else ROWS_MAX,
        kv_tokens_max=worker.kv_tokens_max if worker is not None else 0,
        bus_bytes_per_s=round(1 / worker.rates.gpu_prefill.bus_byte_s) if worker is not None else 0,
        mtp_reads_prompts=worker is not None and worker.mtp_reads_prompts,
        kv_blocks_bytes=worker.kv_blocks_bytes if worker is not None else 0,
        memory=worker.memory.offer if worker is not None else None,
        gpu_miss_percent=worker.rates.gpu_misses.miss_percent if worker is not None else 100,
        cpu_kind=worker.rates.cpu_kind if worker is not None else "",
        encoder_digest=source.announced_encoder_digest if source is not None else None,
    )
    network.gossip.publish(info)
    if worker is None:
        left_bytes, rate = network.unit_client.progress()
        network.gossip.publish(Load(0, 0, loading_bytes=left_bytes, loading_bytes_per_s=round(rate), offer=offer))
        return
    pool = worker.pool
    stats = worker.engine.stats()
    calls = stats.peer_calls
    queue_us = round(calls * 1e6 * times.call_s) if times is not None else 0
    context_bytes = _blurred(worker.engine.context_bytes)
    worker.cpu.note(worker.speeds.cpu_times())
    prompt_tokens, response_tokens = worker.serving.mean_lengths()
    load = Load(
        free_bytes=pool.free_bytes,
        expert_bytes_held=pool.used_bytes,
        queue_calls=calls,
        queue_us=queue_us,
        context_bytes=context_bytes,
        loading_bytes=worker.custody.loading.left_bytes,
        loading_bytes_per_s=round(worker.custody.loading.bytes_per_s),
        cpu_taken_percent=worker.cpu.taken_percent,
        disk_problem=worker.custody.intake.problem.encode(errors="replace").decode()[:DISK_PROBLEM_CHARS_MAX],
        offer=offer,
        prompt_tokens=prompt_tokens,
        response_tokens=response_tokens,
        routed=_routed_work(network, worker),
        gpu_served_percent=None if gpu is None else worker.rates.gpu_misses.served_percent,
        longest_route=None if worker.routes is None else worker.routes.longest_route(),
        disk_bytes=worker.disk_use.size_bytes,
        model_bytes=_blurred_size(worker.serving.account),
        slow_paths=_announced_slow_paths(network, worker),
    )
    network.gossip.publish(load, *_link_news(network, worker))


def shared_slow_paths(network: Network, worker: Worker) -> list[str]:
    """Name the slower paths that this node takes for the shared model, each with what to do."""
    backend = worker.engine.backend
    paths = backend.slow_paths()
    if worker.relay_links is not None:
        paths += worker.relay_links.slow_paths()
    elif backend.relay_warning and network.peers.serving():
        paths.append(backend.relay_warning)
    return list(dict.fromkeys(paths))


def _announced_slow_paths(network: Network, worker: Worker) -> tuple[str, ...]:
    paths = [text for text in (worker.engine.backend.gpu_warning, *shared_slow_paths(network, worker)) if text]
    return tuple(map(_shortened, paths[:SLOW_PATHS_MAX]))


def _shortened(text: str) -> str:
    encoded = text.encode(errors="replace")
    if len(encoded) <= SLOW_PATH_BYTES_MAX:
        return encoded.decode()
    return encoded[: SLOW_PATH_BYTES_MAX - 3].decode(errors="ignore") + "..."


def _blurred_size(account: MemoryAccount) -> int:
    leases = account.leases()
    kv_bytes = leases.pop(KV_CACHE, Usage()).used_bytes
    return _blurred(Usage.sum_of(leases.values()).size_bytes, bits=6) + _blurred(kv_bytes)


def _blurred(size: int, bits: int = 1) -> int:
    """Round down to so many significant bits. A precise size would reveal prompts' lengths."""
    dropped = max(0, size.bit_length() - bits)
    return size >> dropped << dropped


def _routed_work(network: Network, worker: Worker) -> tuple[RoutedWork, ...]:
    loads = worker.engine.routed_load(network.peers.node)
    work = (RoutedWork(node, int(load.requests), _blurred(int(load.prompt_tokens))) for node, load in loads.items())
    return tuple(work)[:ROUTED_NODES_MAX]


def _steady_offer(network: Network, offer: MemoryOffer) -> MemoryOffer:
    """Return the node's memory offer, or the published one while that is close enough."""
    own = network.gossip.view.nodes.get(network.peers.node)
    published = own.load.offer if own is not None and own.load is not None else None
    if published is None:
        return offer
    change_bytes = abs(offer.free_bytes - published.free_bytes)
    change_bytes += abs((offer.gpu_bytes or 0) - (published.gpu_bytes or 0))
    return offer if change_bytes > _OFFER_CHANGE_SHARE_MIN * offer.free_bytes else published


@cache
def _hardware(gpu_name: str, gpu_memory_bytes: int, gpu_unified_bytes: int) -> Hardware:
    return Hardware(cores(), memory().total_bytes, gpu_name[:_GPU_NAME_CHARS_MAX], gpu_memory_bytes, gpu_unified_bytes)


def _link_news(network: Network, worker: Worker) -> list[Links]:
    """Return the links to the members, or nothing if the published values are still close enough."""
    measured = []
    peers = network.peers
    for peer in sorted(network.membership.present()):
        estimate = network.membership.machine.rtt(peer)
        link = worker.placement.observer.link(peer)
        if estimate is not None and link is not None:
            link_s, bytes_per_s = link
            rate = round(bytes_per_s) if peers.rate_bytes_per_s(peer) else 0
            measured.append(Link(peer, round(1000 * estimate.median_ms), rate, round(1e6 * link_s)))
    news = Links.of(measured)
    own = network.gossip.view.nodes.get(peers.node)
    published = own.links if own is not None else {}
    links = {NodeId(link.peer): link for link in news.links}
    share = _IDLE_CHANGE_SHARE_MIN if network.activity.is_idle else _CHANGE_SHARE_MIN
    if links.keys() == published.keys() and all(_alike(link, published[peer], share) for peer, link in links.items()):
        return []
    return [news]


def _alike(now: Link, published: Link, share: float) -> bool:
    # The 10 ms offset hides the millisecond by which round trips vary on a busy machine.
    figures = ((link.rtt_us + 10_000, link.rate_bytes_per_s, link.least_us) for link in (now, published))
    return all(abs(a - b) <= share * max(a, b) for a, b in zip(*figures, strict=True))


def exchange_deletions(network: Network, deleted: DeletedChats) -> None:
    """Learn which chats have been deleted on other nodes, and publish those that no earlier node lists."""
    own = network.peers.node
    entries = {node: view.deletions for node, view in network.gossip.view.nodes.items() if view.deletions is not None}
    for node, entry in entries.items():
        if node != own:
            deleted.hear(entry.tags)
    news = deletions_to_publish(deleted.tags, (entry for node, entry in entries.items() if node < own))
    if news.tags or own in entries:
        network.gossip.publish(news)
