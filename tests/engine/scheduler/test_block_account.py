"""The account remembers refusals only to save time. Its requests here have been admitted at most, and hold no block."""

from copy import deepcopy
from types import SimpleNamespace

from hypothesis import example, given
from hypothesis import strategies as st

from meshmoe.engine.routing.choice import Choice
from meshmoe.engine.scheduler.block_account import BlockAccount
from meshmoe.engine.scheduler.transfer_state import TransferState

POOL = SimpleNamespace(states=None, available_bytes=10)


class Prompt:
    """A request whose tokens take one byte each. Its prefix is the number of tokens that are cached."""

    decoding = False
    pipelines = ()
    route = Choice()
    needs = SimpleNamespace(has_room=lambda _route: True)

    def __init__(self, tokens):
        self.tokens = tokens
        self.pending = tokens
        self.running = False
        self.transfer = TransferState()
        self.sequence = SimpleNamespace(size_bytes=0, lacking_bytes=int)

    def start(self):
        self.running = True
        self.pending = self.tokens - (self.transfer.fetched or 0)

    def restart(self):
        self.running = False


def ask(index):
    return index, None


@given(
    sizes=st.lists(st.integers(4, 9), min_size=3, max_size=3),
    events=st.lists(st.tuples(st.integers(0, 2), st.none() | st.integers(0, 3)), max_size=12),
)
@example(sizes=[5, 7, 4], events=[ask(0), ask(1), (1, 3), ask(1)])  # A fetched prefix makes the second fit.
@example(sizes=[5, 7, 4], events=[ask(1), ask(0), ask(2), ask(1), ask(2)])  # The second makes room for the third.
def test_a_remembered_refusal_is_what_the_account_would_decide_again(sizes, events):
    prompts = [Prompt(size) for size in sizes]
    wakes = []
    account = BlockAccount(POOL, prompts, lambda: wakes.append(True))
    for index, cached_tokens in events:
        if cached_tokens is not None:
            if not prompts[index].running:
                prompts[index].transfer.found(cached_tokens, 0)
            continue
        copies = deepcopy(prompts)
        expected = BlockAccount(POOL, copies, lambda: None).admit(copies[index])
        was_running = prompts[index].running
        wakes.clear()
        assert account.admit(prompts[index]) == expected
        assert bool(wakes) == (was_running and not expected)
