"""Detects a process in which gRPC cannot work because it was forked while gRPC was running.

grpc.aio runs one poller thread for as long as any of its channels or calls exists. A child process inherits the
poller's state but not the thread, so its calls hang or crash. Without a poller, forking is safe.
"""

from __future__ import annotations

import gc
import os
import threading
import time
from collections.abc import Iterable

from mainstem.errors import MainstemError
from mainstem.tasks import Known

_SHUTDOWN_POLLS = 20
_SHUTDOWN_POLL_INTERVAL = 0.01

_open_channels: Known[object] = Known()
_closed_a_channel = False
_running_at_fork = False


def _pollers(threads: Iterable[threading.Thread]) -> list[threading.Thread]:
    return [thread for thread in threads if "_poll_wrapper" in thread.name]


def _inherited_poller() -> bool:
    """Covers a fork that preceded the import of this module. A thread that finishes normally deletes its target."""
    threads = list(getattr(threading, "_dangling", ()))
    return any(thread.ident and not thread.is_alive() and hasattr(thread, "_target") for thread in _pollers(threads))


_is_broken = _inherited_poller()


def channel_opened(channel: object) -> None:
    _open_channels.add(channel)


def channel_closed(channel: object) -> None:
    global _closed_a_channel
    _open_channels.discard(channel)
    _closed_a_channel = True


def _before_fork() -> None:
    global _closed_a_channel, _running_at_fork
    if _closed_a_channel and not _open_channels:
        # Reference cycles, such as tracebacks, can keep closed channels and therefore the poller alive.
        _closed_a_channel = False
        for _ in range(_SHUTDOWN_POLLS):
            gc.collect()
            time.sleep(_SHUTDOWN_POLL_INTERVAL)
            if not _pollers(threading.enumerate()):
                break
    _running_at_fork = bool(_open_channels or _pollers(threading.enumerate()))


def _after_fork_in_child() -> None:
    global _is_broken
    _is_broken = _is_broken or _running_at_fork


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_before_fork, after_in_child=_after_fork_in_child)


def check_process() -> None:
    """Raises an error instead of letting gRPC hang."""
    if _is_broken:
        raise MainstemError(
            "gRPC does not work in this process, because it was forked while a client or another grpc.aio channel was "
            "open: close them before the fork, or start processes with multiprocessing's `spawn` or `forkserver`",
            reason="FORKED",
        )
