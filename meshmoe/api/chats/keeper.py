"""Runs the chats of a node: one transaction at a time, and at most one answer for each chat."""

from __future__ import annotations

import logging
from collections.abc import Callable
from copy import copy
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import trio
from starlette.requests import Request

from meshmoe.api.chats import edits
from meshmoe.api.chats.answer import Answer, Progress
from meshmoe.api.chats.records import Head, Turn, included, path_to
from meshmoe.api.chats.store import Account, ChatStore, StoredChat
from meshmoe.api.chats.transcript import request_of
from meshmoe.core.errors import NotReadyError, RequestError

_SAVE_S = 1.0
"""How often a growing answer is stored, and so the most of it that a crash of the node can lose."""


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
    """The chats of all callers. Its methods raise `RequestError` for a bad request, and if the store fails."""

    def __init__(self, state_dir: Path | None) -> None:
        self._store = ChatStore(state_dir)
        self._lock = trio.Lock()
        self._answers: dict[ChatKey, Answer] = {}
        self._unsaved: dict[ChatKey, Callable[[StoredChat], None]] = {}
        """For each answer that has ended while the store could not be written, the change that stores it."""
        self._nursery: trio.Nursery | None = None

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Host the running answers until cancelled, and store what they have by then."""
        try:
            async with trio.open_nursery() as self._nursery:
                task_status.started()
                await trio.sleep_forever()
        finally:
            self._nursery = None
            with trio.CancelScope(shield=True):
                async with self._lock:
                    self._store.close()

    async def with_account[Result](self, account: str, use: Callable[[Account], Result]) -> Result:
        """Call ``use`` in a transaction, in a thread."""
        async with self._lock:
            return await self._transact(account, use)

    async def with_chat[Result](
        self, key: ChatKey, use: Callable[[StoredChat], Result], *, if_idle: bool = False
    ) -> Result:
        """Like `with_account`, for one chat. With ``if_idle``, it is refused while the chat is being answered."""
        async with self._lock:
            if if_idle:
                self._require_idle(key)
            return await self._transact_chat(key, use)

    async def news(self, key: ChatKey, known: Known) -> ChatNews:
        """Return what has changed in a chat."""
        async with self._lock:
            problem = await self._try_to_store_end(key) if key in self._unsaved else ""
            news = await self._transact_chat(key, lambda chat: _news_of(chat, known.revision))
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
            return turn, *request_of(path, chat.head.settings, chat.file, **abilities)

        async with self._lock:
            self._require_idle(key)
            answer = Answer(request, *await self._transact_chat(key, begin))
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

    async def delete(self, key: ChatKey) -> None:
        """Delete a chat, even while it is being answered."""
        async with self._lock:
            await self._transact(key.account, lambda account: account.delete(key.id))
            self._unsaved.pop(key, None)
            if (answer := self._answers.pop(key, None)) is not None:
                answer.scope.cancel()

    async def adopt(self, account: str, other: str) -> None:
        """Move all chats of the account ``other`` to an account."""
        for key in [key for key in self._answers if key.account == other]:
            await self.stop_answer(key)
        await self.with_account(account, lambda own: own.adopt(other))

    def _require_idle(self, key: ChatKey) -> None:
        if key in self._answers:
            raise RequestError("this chat is being answered: wait, or press Stop", code="chat_busy", http_status=409)

    async def _run_answer(self, key: ChatKey, answer: Answer, replaced: int) -> None:
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._save_while_growing, key, answer)
                await answer.run()
                nursery.cancel_scope.cancel()
        finally:
            with trio.CancelScope(shield=True):
                async with self._lock:
                    if self._answers.get(key) is answer:  # otherwise the chat has been deleted
                        self._unsaved[key] = lambda chat: edits.end_answer(chat, answer.turn, replaced)
                        if problem := await self._try_to_store_end(key):
                            log.warning("%s", problem)
            answer.is_stored.set()

    async def _try_to_store_end(self, key: ChatKey) -> str:
        """Store an answer that has ended, or return why that has failed. Until then, tabs get it from memory."""
        try:
            await self._transact_chat(key, self._unsaved[key])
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
            async with self._lock:
                if self._answers.get(key) is answer and answer.turn != saved:
                    saved = copy(answer.turn)
                    try:
                        await self._transact(key.account, partial(_put_turn, key.id, saved))
                    except RequestError:
                        return  # the end of the answer reports it

    async def _transact_chat[Result](self, key: ChatKey, use: Callable[[StoredChat], Result]) -> Result:
        return await self._transact(key.account, lambda account: use(account.chat(key.id)))

    async def _transact[Result](self, account: str, use: Callable[[Account], Result]) -> Result:
        def transact() -> Result:
            with self._store.transaction(account) as opened:
                return use(opened)

        return await trio.to_thread.run_sync(transact)


def _put_turn(chat_id: str, turn: Turn, account: Account) -> None:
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
