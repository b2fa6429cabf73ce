"""The settings of a client."""

from __future__ import annotations

import contextlib
import os
import re
import ssl
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from enum import Enum
from pathlib import Path
from typing import TYPE_CHECKING, Literal, TypedDict

from mainstem.access import Bearer, is_loopback
from mainstem.certificates import Certificates, Pem
from mainstem.errors import invalid
from mainstem.messages import Span, span_us

if TYPE_CHECKING:
    from mainstem.tracing import Tracer

DEFAULT_SERVER = "127.0.0.1:7411"

# OpenSSL trusts only the files of a certificate directory that are named after a subject hash.
_HASHED_NAME = re.compile(r"[0-9a-f]{8}\.\d+")


Consistency = Literal["linearizable", "local"]


class ConnectionState(str, Enum):
    """Whether a client has a connection to a node of its cluster."""

    IDLE = "idle"
    """The client has not been used yet."""
    CONNECTED = "connected"
    DISCONNECTED = "disconnected"
    """The client reconnects on the next call, or immediately if it has an `on_state_change` callback."""
    CLOSED = "closed"

    __str__ = str.__str__


class ClientSettings(TypedDict, total=False):
    """The connection settings of a client.

    The servers can be in several regions. The client changes servers only after a failure, and skips a server unless
    its cluster has served the client before or is linked to one that has. Once the key has been accepted, the client
    skips the servers that reject it. An open session checks the stream's ID, but a new session or a single call uses
    whichever stream of that name the server has.

    At a session quota, a new publisher, reader, watch or consumer raises `QUOTA_EXCEEDED` after about a second, and one
    that is reconnecting retries for its `retry_for`. At a rate quota, single calls are retried for `retry_for`, and a
    publisher logs a warning after 10 seconds without an ack. A publish to a full namespace is not retried.
    """

    namespace: str
    """The namespace of every stream that the client names. Default: `default`."""
    cluster: str
    """A linked cluster to which the servers forward every call. Default: their own cluster."""
    consistency: Consistency
    """With `local`, reads work without a quorum, and at a mirror without its writer, but can be stale.

    Default: `linearizable`.
    """
    key: str | None
    """The API key. Without TLS, it is sent only to loopback addresses."""
    key_file: str | Path | None
    """A file that contains the API key. It is read again every second, and running sessions move to a new key."""
    token_file: str | Path | None
    """Like `key_file`, for a token of a registered issuer, such as a Kubernetes service-account token."""
    insecure_key: bool
    """Send the API key or token without TLS to any address. Use this only on a trusted network."""
    tls: bool
    """Use TLS. The other TLS settings imply it."""
    tls_ca: Pem
    """The certificate authorities to trust. Default: the system's, or `SSL_CERT_FILE` and `SSL_CERT_DIR`."""
    tls_cert: Pem
    """The client's certificate chain, for servers that require one. Files are read again for each connection."""
    tls_key: Pem
    """The private key of `tls_cert`."""
    tls_server_name: str
    """The name in the server's certificate, if it differs from the host in the address."""
    learn: bool
    """Also use the cluster's other nodes. Default: true."""
    timeout: Span
    """How long one attempt waits for a response, including connecting. Default: 30 seconds."""
    retry_for: Span
    """How long to retry a call that is safe to retry. Default: 10 seconds."""
    on_state_change: Callable[[ConnectionState], object]
    """Called with each new state, one call at a time. With asyncio it may be a coroutine function."""
    tracing: bool
    """Create OpenTelemetry spans, and add trace headers to messages. Needs the extra `opentelemetry`."""


@dataclass(frozen=True)
class Config:
    """Validated `ClientSettings`."""

    servers: tuple[str, ...]
    namespace: str
    cluster: str
    consistency: str
    """The name of a `mainstem.v1.Consistency`."""
    key: Bearer | None
    insecure_key: bool
    credentials: Certificates | None
    server_name: str | None
    learn: bool
    timeout: float
    retry_for: float
    on_state_change: Callable[[ConnectionState], object] | None
    tracer: Tracer | None

    @classmethod
    def of(
        cls,
        servers: str | Iterable[str],
        *,
        namespace: str = "",
        cluster: str = "",
        consistency: Consistency = "linearizable",
        key: str | None = None,
        key_file: str | Path | None = None,
        token_file: str | Path | None = None,
        insecure_key: bool = False,
        tls: bool = False,
        tls_ca: Pem | None = None,
        tls_cert: Pem | None = None,
        tls_key: Pem | None = None,
        tls_server_name: str | None = None,
        learn: bool = True,
        timeout: Span = 30.0,
        retry_for: Span = 10.0,
        on_state_change: Callable[[ConnectionState], object] | None = None,
        tracing: bool = False,
        **unknown: object,
    ) -> Config:
        if unknown:
            raise TypeError(f"Client() got an unexpected keyword argument {next(iter(unknown))!r}")
        names = _addresses(servers)
        if not isinstance(insecure_key, bool):
            # A string from the environment, such as "false", would count as true.
            raise invalid(f"insecure_key must be a bool, not {type(insecure_key).__name__}")
        if not isinstance(tracing, bool):
            raise invalid(f"tracing must be a bool, not {type(tracing).__name__}")
        if (tls_cert is None) != (tls_key is None):
            raise invalid("tls_cert and tls_key must be given together")
        if not (isinstance(cluster, str) and all("!" <= letter <= "~" for letter in cluster)):
            raise invalid(f"{cluster!r} is not a valid cluster name")
        if consistency not in ("linearizable", "local"):
            raise invalid(f"consistency must be 'linearizable' or 'local', not {consistency!r}")
        credentials = None
        if tls or tls_ca is not None or tls_cert is not None or tls_server_name is not None:
            roots = _system_roots() if tls_ca is None else tls_ca
            credentials = Certificates(roots, tls_key, tls_cert)
        config = cls(
            servers=names,
            namespace=namespace,
            cluster=cluster,
            consistency=f"CONSISTENCY_{consistency.upper()}",
            key=_bearer(key, key_file, token_file),
            insecure_key=insecure_key,
            credentials=credentials,
            server_name=tls_server_name,
            # A linked cluster lists its own nodes, which this client must not call.
            learn=learn and not cluster,
            timeout=span_us(timeout, "timeout") / 1e6,
            retry_for=span_us(retry_for, "retry_for") / 1e6,
            on_state_change=on_state_change,
            tracer=_tracer() if tracing else None,
        )
        for name in names:
            if config.exposes_key(name):
                raise invalid(
                    f"the API key would be sent to {name} without TLS: set tls=True or tls_ca, or set "
                    "insecure_key=True on a trusted network",
                    "INSECURE_KEY",
                )
        return config

    def exposes_key(self, address: str) -> bool:
        """Whether a call to this address would send the API key unencrypted over a network, without permission."""
        return self.key is not None and self.credentials is None and not self.insecure_key and not is_loopback(address)


def _tracer() -> Tracer:
    try:
        from mainstem.tracing import Tracer
    except ImportError as error:
        raise invalid("tracing needs the package opentelemetry-api: install mainstem[opentelemetry]") from error
    return Tracer()


def _bearer(key: str | None, key_file: str | Path | None, token_file: str | Path | None) -> Bearer | None:
    if token_file is not None:
        if key is not None or key_file is not None:
            raise invalid("token_file cannot be given together with key or key_file")
        return Bearer.token_file(token_file)
    if key_file is None:
        return None if key is None else Bearer.key(key)
    if key is not None:
        raise invalid("key and key_file cannot be given together")
    return Bearer.key_file(key_file)


def _addresses(servers: str | Iterable[str]) -> tuple[str, ...]:
    try:
        names = tuple(name.strip() for name in (servers.split(",") if isinstance(servers, str) else servers))
    except (TypeError, AttributeError):
        raise invalid(
            f"{servers!r} is not a valid server address: use 'HOST:PORT', such as {DEFAULT_SERVER!r}"
        ) from None
    for name in names:
        host, colon, port = name.rpartition(":")
        if not (colon and host and port.isascii() and port.isdigit() and int(port) < 65_536) or "/" in name:
            raise invalid(f"{name!r} is not a valid server address: use HOST:PORT, such as {DEFAULT_SERVER}")
    if not names:
        raise invalid("no server address is configured")
    return names


def _system_roots() -> bytes | None:
    """The system's trust store. None selects gRPC's: it is configured explicitly, or the system has none."""
    if os.environ.get("GRPC_DEFAULT_SSL_ROOTS_FILE_PATH"):
        return None
    context = ssl.create_default_context()
    # OpenSSL reads the directory lazily, so its certificates are not listed unless they are loaded.
    if directory := ssl.get_default_verify_paths().capath:
        for path in Path(directory).glob("*.*"):
            if _HASHED_NAME.fullmatch(path.name):
                with contextlib.suppress(OSError):
                    context.load_verify_locations(path)
    return "".join(map(ssl.DER_cert_to_PEM_cert, context.get_ca_certs(binary_form=True))).encode() or None
