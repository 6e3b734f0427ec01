"""The fuzz targets in Python: each target takes bytes from anybody and may raise only what it is said to raise.

An input is a crash when anything else comes out: another exception, or (under atheris) a hang or a fatal signal.
"""

from __future__ import annotations

import contextlib
import copy
import random
import tempfile
from collections.abc import Callable
from functools import cache
from pathlib import Path
from types import SimpleNamespace

import msgspec
from hypothesis import HealthCheck, Phase, given, settings

from meshmoe.api.openai.completions import CompletionBody
from meshmoe.api.prompt.request_body import decode_body, sampling_params
from meshmoe.chat.chat_body import ChatBody
from meshmoe.chat.defaults import RequestDefaults
from meshmoe.chat.settings import resolve_settings
from meshmoe.core.config import parse_profile
from meshmoe.core.errors import CheckpointError, ConfigError, PeerError, RequestError, WireError
from meshmoe.core.expert_sets import ExpertSizes
from meshmoe.core.ids import ExpertId, NodeId
from meshmoe.core.messages import Endpoints, Message, SequenceRows
from meshmoe.core.token import decode_token
from meshmoe.engine.backends.native.group import GroupPass, GroupRun
from meshmoe.engine.scheduler.follower import read_run
from meshmoe.mesh.admission.member_list import MemberList, MemberListNews, MemberListState, SecretStaleError, new_secret
from meshmoe.mesh.custody.context import DEFAULT as CUSTODY
from meshmoe.mesh.custody.machine import CustodyMachine
from meshmoe.mesh.custody.messages import CUSTODY_MESSAGES
from meshmoe.mesh.custody.records import decode_state
from meshmoe.mesh.custody.rule import NodeRun
from meshmoe.mesh.gossip import values as news
from meshmoe.mesh.gossip.config import DEFAULT as GOSSIP
from meshmoe.mesh.gossip.machine import Gossip
from meshmoe.mesh.gossip.messages import GOSSIP_MESSAGES
from meshmoe.mesh.membership.config import PRESETS
from meshmoe.mesh.membership.events import Received, Send
from meshmoe.mesh.membership.machine import Membership
from meshmoe.mesh.membership.messages import MEMBERSHIP_MESSAGES
from meshmoe.mesh.placement.events import MessageReceived, Wake
from meshmoe.mesh.placement.messages import PLAN_MESSAGES, PlanDecision, PlanProposal, PlanRow, pack_held
from meshmoe.mesh.placement.planner import Planner
from meshmoe.model.formats.tensors import INDEX_FILE, SINGLE_FILE, TensorFiles
from meshmoe.model.store.manifest import decode_manifest
from meshmoe.planning.topology import parse_topology
from meshmoe.transport.codec import CODEC, seal, unseal
from meshmoe.transport.keyring import parse_identity
from tests.mesh.placement.meshes import agreed_on, graph_of, model_of
from tests.model.store.manifests import small_manifest
from tests.transport.strategies import messages

ME, PEER = NodeId("me"), NodeId("peer")


def wire(data: bytes) -> None:
    """A parcel as it comes from a socket."""
    parse_identity(data[:255])
    frames = unseal(memoryview(data))
    if frames is not None:
        with contextlib.suppress(WireError):
            CODEC.decode(frames)


def machines(data: bytes) -> None:
    """A message that is valid in form, to the machine that it is for."""
    try:
        message = CODEC.decode([data]).message
    except WireError:
        return
    received = Received(PEER, 7, message)
    try:
        if isinstance(message, MEMBERSHIP_MESSAGES):
            machine = Membership(PRESETS["lan"], ME, 1, Endpoints("127.0.0.1", 1, 2, 3), random.Random(0), 0.0)
            machine.handle(received, 1.0)
            machine.handle(received, 2.0)
        elif isinstance(message, GOSSIP_MESSAGES):
            gossip = Gossip(GOSSIP, ME, 1, random.Random(0), 0.0)
            gossip.handle(received, 1.0)
            gossip.view.holder_digest()
        elif isinstance(message, CUSTODY_MESSAGES):
            custody().handle([received], 1.0)
        elif isinstance(message, MemberListNews):
            with contextlib.suppress(SecretStaleError):
                MemberList(MemberListState(new_secret())).merge(message)
    except PeerError:
        pass


def plans(data: bytes) -> None:
    """A message about plans, to a planner that is at rest or has promised something: the first byte says which.

    Names and versions that a peer knows are put in, or else nothing would come far.
    """
    if not data:
        return
    try:
        message = CODEC.decode([data[1:]]).message
    except WireError:
        return
    if not isinstance(message, PLAN_MESSAGES):
        return
    planner = copy.deepcopy(_planner())
    me, peer = NodeId("n00"), NodeId("n01")
    if isinstance(message, PlanProposal) and message.rows:
        row = next(iter(message.rows.values()))
        message = PlanProposal(message.id, {me: msgspec.structs.replace(row, version=planner.version)})
    if data[0] % 2:
        promised = PlanProposal(7, {me: PlanRow(planner.version, pack_held(planner.held))})
        planner.held = planner.held & False  # so that what is proposed is a gain
        planner.handle(MessageReceived(peer, promised), 1e4)
        if isinstance(message, PlanDecision):
            message = PlanDecision(7, message.done)
    for effect in planner.handle(MessageReceived(peer, message), 1e4):
        if isinstance(effect, Send):
            CODEC.encode(effect.message)  # what it says to anything can be said
    planner.handle(Wake(), 2e4)


@cache
def _planner() -> Planner:
    model = model_of()
    return agreed_on(graph_of(model, "mini mini", [0.7, 0.7], 0.3), model).planners[NodeId("n00")]


def custody() -> CustodyMachine:
    sizes = ExpertSizes({ExpertId(layer, index): 1000 for layer in range(2) for index in range(4)})
    return CustodyMachine(CUSTODY, NodeRun(ME, 9), "a" * 40, sizes, 8000, None, 0.0)


def gossip(data: bytes) -> None:
    """A gossiped value: the first byte chooses its key."""
    if not data:
        return
    keys = ("node", "load", "links", "agreement", "holdings/3", "claims/3", "demand/3", "later/1", "")
    value = news.unpack(keys[data[0] % len(keys)], data[1:])
    for name in ("indices", "rates_per_s"):
        if hasattr(value, name):
            getattr(value, name)()


@cache
def _scratch() -> Path:
    base = "/dev/shm" if Path("/dev/shm").is_dir() else None
    return Path(tempfile.mkdtemp(prefix="mm-fuzz-", dir=base))


def safetensors(data: bytes) -> None:
    """The header of a weights file."""
    (_scratch() / INDEX_FILE).unlink(missing_ok=True)
    (_scratch() / SINGLE_FILE).write_bytes(data)
    with contextlib.suppress(CheckpointError):
        TensorFiles(_scratch())


def index(data: bytes) -> None:
    """The index of a checkpoint in several files."""
    (_scratch() / SINGLE_FILE).unlink(missing_ok=True)
    (_scratch() / INDEX_FILE).write_bytes(data)
    with contextlib.suppress(CheckpointError):
        TensorFiles(_scratch())


def manifest(data: bytes) -> None:
    """What a peer sends as the list of a model's parts."""
    with contextlib.suppress(WireError, CheckpointError):
        decode_manifest(data)


def files(data: bytes) -> None:
    """Profiles, topologies and tokens as people write them, and custody's file."""
    text = data.decode("utf-8", "replace")
    for read in (lambda: parse_topology(text, "f"), lambda: parse_profile(text, "f"), lambda: decode_token(text)):
        try:
            read()
        except ConfigError as error:
            assert "\n" not in str(error)
    with contextlib.suppress(CheckpointError):
        decode_state(data)


def http(data: bytes) -> None:
    """Bodies of requests."""
    for kind in (CompletionBody, ChatBody):
        try:
            body = decode_body(data, kind)
            settings = resolve_settings(body, RequestDefaults(), SimpleNamespace(tokenizer=None, sampling={}))
            sampling_params(body, settings, copy=0, room_tokens=100, logprobs=None)
        except RequestError as error:
            assert error.http_status in (400, 422)


def runs(data: bytes) -> None:
    """A leader's frame. What is accepted must be safe for the C library, which checks nothing."""
    sizes, native = SimpleNamespace(moe=range(4)), SimpleNamespace(tied={2})
    with contextlib.suppress(WireError):
        run = read_run(data, 2, SimpleNamespace(sizes=sizes, native=native, context_length=99, vocabulary_size=50))
        assert not run.end or (0 <= run.begin < run.end <= 4 and len(run.shares) == 2 and sum(run.shares) > 0)
        if (opens := run.opens) is not None:
            assert sum(rows.rows for *_, rows in opens.sequences) == len(opens.tokens) == len(opens.logits)
            assert all(0 <= rows.length < rows.length + rows.rows <= 99 for *_, rows in opens.sequences)
            assert all(-1 <= token < 50 for token in opens.tokens) and opens.end <= 4


TARGETS: dict[str, Callable[[bytes], None]] = {
    "wire": wire,
    "machines": machines,
    "plans": plans,
    "gossip": gossip,
    "safetensors": safetensors,
    "index": index,
    "manifest": manifest,
    "files": files,
    "http": http,
    "runs": runs,
}


def seeds() -> dict[str, list[bytes]]:
    """Valid inputs for every target, to begin with."""
    headers = [header for message_type in CODEC.message_types for header in _valid(message_type)]
    small = b'{"w":{"dtype":"BF16","shape":[2,2],"data_offsets":[0,8]}}'
    packed = [
        news.pack(news.Holdings.of(3, [1, 9])),
        news.pack(news.Load(1, 2)),
    ]
    opens = GroupPass(0, 4, [("a", True, SequenceRows(1, 7, 2))], [3, -1], [False, True], True)
    valid_runs = GroupRun(1), GroupRun(1, 0, 2, [9, 5], opens=opens), GroupRun(1, 2, 4, [9, 5], hidden=bytes(8))
    return {
        "runs": list(map(msgspec.msgpack.encode, valid_runs)),
        "wire": [seal([header]) for header in headers],
        "machines": headers,
        "plans": [bytes([state]) + header for state in range(2) for kind in PLAN_MESSAGES for header in _valid(kind)],
        "gossip": [bytes([number]) + value for number in range(9) for value in packed],
        "safetensors": [len(small).to_bytes(8, "little") + small + bytes(8)],
        "index": [b'{"metadata":{"total_size":8},"weight_map":{"w":"model-00001-of-00002.safetensors"}}'],
        "manifest": [small_manifest().encode(), small_manifest().encode()[:-40]],
        "files": [path.read_bytes() for kind in ("nodes", "topology") for path in Path(kind).glob("*.toml")],
        "http": [
            b'{"prompt":"a","max_tokens":3,"temperature":0.5,"stop":["x"],"n":2,"logprobs":1}',
            b'{"messages":[{"role":"user","content":[{"type":"text","text":"a"}]}],"stream":true,"seed":1,"top_p":0.1}',
        ],
    }


def _valid(message_type: type[Message]) -> list[bytes]:
    """Some valid messages of a type, the same every time."""
    found: list[bytes] = []

    @settings(
        max_examples=6,
        database=None,
        derandomize=True,
        phases=[Phase.generate],
        suppress_health_check=[*HealthCheck],
    )
    @given(messages(message_type))
    def collect(message: Message) -> None:
        found.append(bytes(CODEC.encode(message)[0]))

    collect()
    return found
