"""Status types of mirrors, the asynchronous copies of another cluster's streams."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import timedelta
from typing import Literal

from mainstem.v1 import gateway_pb2 as wire

MirrorRole = Literal["writer", "mirror", "fenced", "handing-over", "aside", "unknown"]

_ROLES: dict[int, MirrorRole] = {
    wire.MIRROR_ROLE_WRITER: "writer",
    wire.MIRROR_ROLE_MIRROR: "mirror",
    wire.MIRROR_ROLE_FENCED: "fenced",
    wire.MIRROR_ROLE_HANDING_OVER: "handing-over",
    wire.MIRROR_ROLE_ASIDE: "aside",
}


@dataclass(frozen=True)
class MirrorInfo:
    """This cluster's copy of a stream that another cluster writes or used to write."""

    name: str
    role: MirrorRole
    """A "fenced" copy was taken over and needs `rejoin_mirror`. An "aside" copy holds the messages of a rejoin."""
    writer: str
    """The cluster that writes the stream. Empty: this cluster."""
    epoch: int
    """Increases whenever another cluster becomes the writer."""
    behind: int | None
    """The number of messages that the mirror was missing at its last contact with the writer. None: unknown."""
    lag: timedelta | None
    """The replication lag of the slowest shard. None: unknown."""
    problems: tuple[str, ...]
    """Why shards are stalled. Empty if mirroring works."""

    @classmethod
    def of(cls, mirror: wire.Mirror) -> MirrorInfo:
        shards = mirror.shards
        has_tails = bool(shards) and all(shard.HasField("origin_tail") for shard in shards)
        has_lag = bool(shards) and all(shard.HasField("behind_us") for shard in shards)
        return cls(
            name=mirror.name,
            role=_ROLES.get(mirror.role, "unknown"),
            writer=mirror.cluster,
            epoch=mirror.epoch,
            behind=sum(max(one.origin_tail - one.tail - one.unused, 0) for one in shards) if has_tails else None,
            lag=timedelta(microseconds=max(shard.behind_us for shard in shards)) if has_lag else None,
            problems=tuple(dict.fromkeys(shard.problem for shard in shards if shard.problem)),
        )


@dataclass(frozen=True)
class Rejoined:
    """The result of `Client.rejoin_mirror`."""

    mirror: MirrorInfo
    aside: str | None
    """The stream that keeps the messages that only this cluster had. None: the copies had not diverged."""
    aside_messages: int
    aside_from: Mapping[int, int]
    """The first sequence of those messages, by shard."""

    @classmethod
    def of(cls, response: wire.RejoinMirrorResponse) -> Rejoined:
        mirror = MirrorInfo.of(response.mirror)
        return cls(mirror, response.aside or None, response.aside_messages, dict(response.aside_from))
