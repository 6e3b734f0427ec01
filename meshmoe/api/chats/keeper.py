"""Runs the chats of a node: one write at a time, reads beside it, and at most one answer for each chat."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from copy import copy
from functools import partial
from itertools import batched
from pathlib import Path
from typing import Any, NamedTuple
from weakref import WeakValueDictionary

import msgspec
import trio
from starlette.requests import Request

from meshmoe.api.chats import edits
from meshmoe.api.chats.answer import Answer, Progress
from meshmoe.api.chats.database import UnavailableError
from meshmoe.api.chats.records import Head, Turn, included, path_to
from meshmoe.api.chats.store import Account, ChatStore, StoredChat
from meshmoe.api.chats.transcript import request_of
from meshmoe.core.chat_tags import salt_for
from meshmoe.core.durable import RETRY_S
from meshmoe.core.errors import NotReadyError, RequestError, should_log
from meshmoe.state.deleted_chats import DeletedChats
from meshmoe.state.saved_prompts import KEPT_S

_SAVE_S = 1.0
"""How often a growing answer is stored, and so the most of it that a crash of the node can lose."""

_READERS_MAX = 4

_READER_WAIT_S = 0.05
_READER_WAITS = 20
"""A deletion waits so often for readers of the file to end, before it leaves the rest to the background."""

_RETRY_S_MAX = 30.0
"""The pauses between attempts grow to this, because converting an earlier release's file reads all of it."""

_ERASED_TOGETHER = 32
"""The number of chats that one transaction deletes, when all of an account's are."""

_BLOCKS_KEPT_S = KEPT_S + 24 * 3600
"""No node has KV blocks of a chat whose last message is older."""

log = logging.getLogger(__name__)


class ChatKey(NamedTuple):
    """Identifies a chat."""

    account: str
    id: str


class Known(NamedTuple):
    """What a tab has of a chat: its revision, and so many characters of the answer that is running in it."""

    revision: int = 0
    answer_chars: int = 0
    reasoning_chars: int = 0


class ChatNews(msgspec.Struct):
    """What a tab lacks of a chat.

    Attributes:
        head: None if it is unchanged.
        path: For each turn that is shown, its id and the ids of all its versions. None if no turn has changed.
        turns: Those of these turns that are new to the tab.
        progress: None unless an answer is running.
        problem: Why an answer that has ended is not stored yet. It is still in ``progress`` then.
    """

    head: Head | None = None
    path: list[tuple[int, list[int]]] | None = None
    turns: list[Turn] = []
    progress: Progress | None = None
    problem: str = ""


class ChatKeeper:
    """The chats of all callers. Its methods raise `RequestError` for a bad request, and if the store fails.

    Args:
        state_dir: Where the chats are kept.
        deleted: Deletes the KV blocks of chats, on all nodes.
    """

    def __init__(self, state_dir: Path, deleted: DeletedChats | None = None) -> None:
        self._store = ChatStore(state_dir)
        self._deleted = deleted
        self._writer = trio.CapacityLimiter(1)
        self._readers = trio.CapacityLimiter(_READERS_MAX)
        self._locks: WeakValueDictionary[ChatKey, trio.Lock] = WeakValueDictionary()
        self._answers: dict[ChatKey, Answer] = {}
        self._unsaved: dict[ChatKey, Callable[[StoredChat], None]] = {}
        """For each answer that has ended while the store could not be written, the change that stores it."""
        self._has_written = trio.Event()
        self._nursery: trio.Nursery | None = None

    @property
    def counts(self) -> dict[str, int]:
        """The number of chats of each account that has any."""
        return self._store.counts

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Host the running answers and retry what has failed, until cancelled. Then store what they have."""
        try:
            async with trio.open_nursery() as self._nursery:
                task_status.started()
                await self._retry()
        finally:
            self._nursery = None
            with trio.CancelScope(shield=True):
                await self._store_ends()
                await trio.to_thread.run_sync(self._store.database.close, limiter=self._writer)

    async def open(self) -> None:
        """Open the file if there is one, so that `counts` is known."""
        if self._exists():
            await self.read_account("", lambda _: None)

    async def accounts(self) -> list[str]:
        """List the accounts that have stored anything."""
        return await trio.to_thread.run_sync(self._store.accounts, limiter=self._readers) if self._exists() else []

    def _exists(self) -> bool:
        return self._store.database.path.exists()

    async def read_account[Result](self, account: str, use: Callable[[Account], Result]) -> Result:
        """Call ``use`` with a snapshot of an account, in a thread."""
        return await trio.to_thread.run_sync(self._store.read, account, use, limiter=self._readers)

    async def read_chat[Result](self, key: ChatKey, use: Callable[[StoredChat], Result]) -> Result:
        """Like `read_account`, for one chat."""
        return await self.read_account(key.account, lambda account: use(account.chat(key.id)))

    async def with_chat[Result](
        self, key: ChatKey, use: Callable[[StoredChat], Result], *, if_idle: bool = False, deletes: bool = False
    ) -> Result:
        """Call ``use`` in a transaction, in a thread.

        With ``if_idle``, it is refused while the chat is being answered. If it ``deletes``, it works on a full disk.
        """
        async with self._locked(key):
            if if_idle:
                self._require_idle(key)
            return await self._write_chat(key, use, deletes=deletes)

    async def news(self, key: ChatKey, known: Known) -> ChatNews:
        """Return what has changed in a chat."""
        async with self._locked(key):
            problem = await self._try_to_store_end(key) if key in self._unsaved else ""
            news = await self.read_chat(key, lambda chat: _news_of(chat, known.revision))
            news.problem = problem
            if (answer := self._answers.get(key)) is not None:
                is_new = any(turn.id == answer.turn.id for turn in news.turns)
                news.progress = answer.progress(*((0, 0) if is_new else known[1:]))
            return news

    async def begin_answer(self, request: Request, key: ChatKey, question: edits.Question) -> None:
        """Change a chat as a question asks, and start its answer, which does not depend on the request's connection."""

        def begin(chat: StoredChat) -> tuple[Turn, str, dict[str, Any]]:
            turn = edits.begin_answer(chat, question)
            path = included(path_to(chat.turns, turn.id), chat.head.first)
            abilities = {"takes_images": question.takes_images, "is_greedy": question.is_greedy}
            route, body = request_of(path, chat.head.settings, chat.file, **abilities)
            tag = chat.account.tag(chat.id)
            assert tag is not None
            return turn, route, {**body, "cache_salt": salt_for(tag)}

        async with self._locked(key):
            self._require_idle(key)
            answer = Answer(request, *await self._write_chat(key, begin))
            if self._nursery is None:
                raise NotReadyError("this node is stopping")
            is_version = question.action == "regenerate" and answer.turn.id != question.turn
            self._answers[key] = answer
            self._nursery.start_soon(self._run_answer, key, answer, question.turn if is_version else 0)

    async def stop_answer(self, key: ChatKey) -> None:
        """Stop a chat's answer, if one is running, and wait until it is stored."""
        if (answer := self._answers.get(key)) is not None:
            answer.scope.cancel()
            await answer.is_stored.wait()

    async def delete(self, key: ChatKey) -> str:
        """Delete a chat with its KV blocks, even while it is being answered. Returns what `tidy` does."""
        async with self._locked(key):
            await self._delete(key.account, [key.id])
        return await self.tidy()

    async def erase(self, account: str) -> None:
        """Delete all chats of an account, and its settings. Call `tidy` afterwards."""
        await self._stop_answers(account)
        for chat_ids in batched(await self.read_account(account, Account.ids), _ERASED_TOGETHER):
            await self._delete(account, chat_ids)

    async def adopt(self, account: str, other: str) -> None:
        """Move all chats of the account ``other`` to an account."""
        await self._stop_answers(other)
        for chat_id in await self.read_account(other, Account.ids):
            async with self._locked(ChatKey(other, chat_id)):
                await self._write(other, partial(Account.pass_on, chat_id=chat_id, heir=account))

    async def _stop_answers(self, account: str) -> None:
        for key in [key for key in self._answers if key.account == account]:
            await self.stop_answer(key)

    async def _delete(self, account: str, chat_ids: Sequence[str]) -> None:
        def find_tags(opened: Account) -> list[bytes]:
            return [tag for one in chat_ids if (tag := opened.tag(one, time.time() - _BLOCKS_KEPT_S)) is not None]

        def delete(opened: Account) -> None:
            for chat_id in chat_ids:
                opened.forget_system_prompt(chat_id)
                opened.delete(chat_id)

        if self._deleted is not None:  # first, because only the chat's rows have its tag
            await self._deleted.add(await self.read_account(account, find_tags))
        await self._write(account, delete, deletes=True)
        for key in map(partial(ChatKey, account), chat_ids):
            self._unsaved.pop(key, None)
            if (answer := self._answers.pop(key, None)) is not None:
                answer.scope.cancel()

    async def tidy(self, waits: int = _READER_WAITS) -> str:
        """Remove what is left of deleted chats from the disk, in steps between which others write.

        Returns:
            A warning if that has to wait, and else nothing.
        """
        while not self._store.is_tidy:
            try:
                await trio.to_thread.run_sync(self._store.tidy_step, limiter=self._writer)
            except UnavailableError as error:
                if not waits:
                    return f"deleted text stays on disk for now, and the node keeps trying to remove it: {error}"
                waits -= 1
                await trio.sleep(_READER_WAIT_S)
        return ""

    async def _retry(self) -> None:
        """Finish the deletions of the last run, and then all that a write has left undone."""
        with suppress(UnavailableError):  # the page reports it
            await self.open()
        failures = 0
        while True:
            self._has_written = trio.Event()
            await self._store_ends()
            problem = await self.tidy(waits=0)
            failures = failures + 1 if problem else 0
            if failures > 1 and should_log(failures):  # the first is usually one of this node's own readers
                log.warning("%s", problem)
            if not problem and not self._unsaved:
                await self._has_written.wait()
            await trio.sleep(min(RETRY_S * max(1, failures), _RETRY_S_MAX))

    async def _store_ends(self) -> None:
        for key in list(self._unsaved):
            async with self._locked(key):
                if key in self._unsaved:
                    await self._try_to_store_end(key)

    def _locked(self, key: ChatKey) -> trio.Lock:
        """Return the lock that keeps a chat's rows and its running answer consistent. Only chats in use have one."""
        return self._locks.setdefault(key, trio.Lock())

    def is_answering(self, key: ChatKey) -> bool:
        """Return whether a chat has an answer that is running, or is yet to be stored."""
        return key in self._answers

    def _require_idle(self, key: ChatKey) -> None:
        if self.is_answering(key):
            raise RequestError("this chat is being answered: wait, or press Stop", code="chat_busy", http_status=409)

    async def _run_answer(self, key: ChatKey, answer: Answer, replaced: int) -> None:
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._save_while_growing, key, answer)
                await answer.run()
                nursery.cancel_scope.cancel()
        finally:
            with trio.CancelScope(shield=True):
                async with self._locked(key):
                    if self._answers.get(key) is answer:  # otherwise the chat has been deleted
                        self._unsaved[key] = lambda chat: edits.end_answer(chat, answer.turn, replaced)
                        if problem := await self._try_to_store_end(key):
                            log.warning("%s", problem)
            answer.is_stored.set()

    async def _try_to_store_end(self, key: ChatKey) -> str:
        """Store an answer that has ended, or return why that has failed. Until then, tabs get it from memory."""
        try:
            await self._write_chat(key, self._unsaved[key])
        except Exception as error:  # no fault of one chat may stop the node
            return str(error)
        del self._unsaved[key]
        del self._answers[key]
        return ""

    async def _save_while_growing(self, key: ChatKey, answer: Answer) -> None:
        """Store the text so far. That makes no revision, because tabs get this text with the answer's progress."""
        saved = copy(answer.turn)
        while True:
            await trio.sleep(_SAVE_S)
            async with self._locked(key):
                if self._answers.get(key) is answer and answer.turn != saved:
                    saved = copy(answer.turn)
                    try:
                        await self._write(key.account, partial(_put_turn, key.id, saved))
                    except RequestError:
                        saved = Turn()  # this is tried again, and the end of the answer reports it

    async def _write_chat[Result](
        self, key: ChatKey, use: Callable[[StoredChat], Result], *, deletes: bool = False
    ) -> Result:
        return await self._write(key.account, lambda account: use(account.chat(key.id)), deletes=deletes)

    async def _write[Result](self, account: str, use: Callable[[Account], Result], *, deletes: bool = False) -> Result:
        write = partial(self._store.write, account, use, deletes=deletes)
        try:
            return await trio.to_thread.run_sync(write, limiter=self._writer)
        finally:
            self._has_written.set()


def _put_turn(chat_id: str, turn: Turn, account: Account) -> None:
    if account.has(chat_id):
        account.put("turns", chat_id, turn.id, turn)


def _news_of(chat: StoredChat, revision: int) -> ChatNews:
    head = chat.head
    if revision and head.revision == revision:
        return ChatNews()
    if not 0 < revision < head.revision:  # also after the file has been restored from a backup
        revision = 0
    if head.last and head.turns_revision <= revision:
        return ChatNews(head)
    path = path_to(chat.turns, head.last)
    versions: dict[int, list[int]] = {}
    for turn in chat.turns.values():
        versions.setdefault(turn.parent, []).append(turn.id)
    is_other_path = head.branch_revision > revision
    turns = [turn for turn in path if is_other_path or turn.revision > revision]
    return ChatNews(head, [(turn.id, versions[turn.parent]) for turn in path], turns)
