"""Consumers: the cluster remembers what was delivered to them, and what they have acknowledged."""

from __future__ import annotations

import warnings
from collections.abc import Iterable, Sequence
from typing import Any, Generic, TypeVar

from mainstem.buffer import D, Delivered
from mainstem.connection import CLOSE_SECONDS, Connection, Live
from mainstem.errors import MainstemError, invalid
from mainstem.feed import Feed
from mainstem.messages import Span, span_us
from mainstem.v1 import consumer_pb2 as wire

__all__ = ["Consumer", "DeadLetter", "Delivered", "Delivery"]

E = TypeVar("E", bound=Delivered)


class Tie(Live):
    """What a consumer and the messages that it has returned have in common.

    When all of them are gone, nothing can be acknowledged any more, and the session ends.
    """

    def __init__(self, feed: Feed[Any]) -> None:
        self.feed = feed

    def __del__(self) -> None:
        self.feed.abandon()


async def ack(message: Delivered, *, confirm: bool = False) -> None:
    """The message is done: it will not come again.

    With `confirm`, waits until that is on the disks of a quorum. Otherwise it is sent in the background, again after
    a lost connection, and confirmed at the latest when the consumer is closed. Without a session, as after `fetch`, it
    always waits.
    """
    await message._tie.feed.answer([message], wire.ACK_KIND_DONE, confirm=confirm)


async def nak(message: Delivered, delay: Span = 0) -> None:
    """The message was not handled: deliver it again, after so long."""
    await message._tie.feed.answer([message], wire.ACK_KIND_RETURN, delay_us=span_us(delay, "delay"))


async def in_progress(message: Delivered) -> None:
    """Handling takes longer: the wait for the ack begins again."""
    await message._tie.feed.answer([message], wire.ACK_KIND_IN_PROGRESS)


async def term(message: Delivered, reason: str = "") -> None:
    """Nobody can handle the message: it becomes a dead letter, with the first 256 bytes of the reason."""
    if not isinstance(reason, str):
        raise TypeError(f"the reason is a str, not {type(reason).__name__}: pass str(reason)")
    text = reason[:256].encode(errors="replace").decode()
    await message._tie.feed.answer([message], wire.ACK_KIND_DEAD, reason=text)


class DeadLetter(Delivered):
    """A message that no client gets any more."""

    __slots__ = ("reason",)

    reason: str
    """What was said with `term`; empty if nothing was."""

    def _fields(self) -> tuple[str, ...]:
        return *super()._fields(), "reason"


class Delivery(Delivered):
    """A message of a consumer. Each is acknowledged, or comes again."""

    __slots__ = ()

    ack = ack
    nak = nak
    in_progress = in_progress
    term = term


class Consumer(Live, Generic[D]):
    """The messages of a consumer. Made by `Client.consumer`.

    Iterating keeps a session open, in which messages come as they are stored. `fetch` asks for some of them, without a
    session.
    """

    def __init__(
        self,
        connection: Connection,
        stream: str,
        name: str,
        kind: type[D],
        *,
        prefetch: int,
        retry_for: float,
        opening: wire.ConsumeOpen,
    ) -> None:
        self.stream = stream
        self.name = name
        self._connection = connection
        self._feed = Feed(connection, stream, name, kind, prefetch, retry_for, opening)
        self._tie = Tie(self._feed)

    def delivering(self, kind: type[E]) -> Consumer[E]:
        """The same with messages of another class."""
        feed = self._feed
        return Consumer(
            self._connection,
            self.stream,
            self.name,
            kind,
            prefetch=feed.prefetch,
            retry_for=feed.retry_for,
            opening=feed.opening,
        )

    def __del__(self) -> None:
        feed: Feed[D] | None = getattr(self, "_feed", None)
        if feed and feed.has_session:
            feed.stop()
            warnings.warn(
                f"the consumer {self.name} of {self.stream} was not closed: close it, or use `with`",
                ResourceWarning,
                stacklevel=2,
                source=self,
            )

    async def __aenter__(self) -> Consumer[D]:
        return self

    async def __aexit__(self, kind: object, error: object, trace: object) -> None:
        try:
            await self.close()
        except MainstemError:
            # The first error tells more.
            if error is None:
                raise

    def __aiter__(self) -> Consumer[D]:
        return self

    async def __anext__(self) -> D:
        """Waits for the next message. Iteration ends when the consumer is stopped."""
        message = await self.next()
        if message is None:
            raise StopAsyncIteration
        return message

    async def next(self, timeout: Span | None = None) -> D | None:
        """Waits for the next message. None: none came within the `timeout`, or the consumer was stopped."""
        seconds = None if timeout is None else span_us(timeout, "timeout") / 1e6
        message = await self._feed.next(seconds)
        return None if message is None else self._given(message)

    def take(self) -> D | None:
        """A message that has arrived already. Can be called in any thread."""
        message = self._feed.take()
        return None if message is None else self._given(message)

    def _given(self, message: D) -> D:
        message._tie = self._tie
        return message

    async def fetch(self, count: int = 1, *, wait: Span = 5) -> list[D]:
        """At most so many messages; waits for a first one when there is none. Empty: none came."""
        return [self._given(message) for message in await self._feed.fetch(count, wait)]

    async def ack(self, messages: Iterable[Delivered], *, confirm: bool = False) -> None:
        """Acknowledges several messages at a time, such as those that `fetch` has returned."""
        await self._feed.answer(_own(messages, self._tie), wire.ACK_KIND_DONE, confirm=confirm)

    async def flush(self) -> None:
        """Waits until every ack is on the disks of a quorum."""
        await self._feed.flush()

    def stop(self) -> None:
        """Ends the iteration. Messages that were returned can still be acknowledged, until the consumer is closed.

        Can be called in any thread, and by a signal handler.
        """
        self._feed.stop()

    async def close(self, *, timeout: Span = CLOSE_SECONDS) -> None:
        """Waits until every ack is on the disks of a quorum, and ends the session.

        Messages without an ack go to other clients at once. Raises an error if acks are not confirmed within the
        `timeout`: their messages may come again.
        """
        await self._feed.close(span_us(timeout, "timeout") / 1e6)


def _own(messages: Iterable[Delivered], tie: Tie) -> Sequence[Delivered]:
    own = list(messages)
    for message in own:
        if not isinstance(message, Delivered):
            raise TypeError(f"ack takes messages of the consumer, not {type(message).__name__}")
        if message._tie is not tie:
            raise invalid("the message is one of another consumer: each acknowledges its own")
    return own
