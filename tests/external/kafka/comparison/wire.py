"""A connection that sends single requests. A full client would hide errors by retrying and validating."""

import socket
import struct

from kafka import errors
from kafka.protocol import admin, consumer, metadata, producer

TIMEOUT = 60

# The version of each request is fixed, so that recorded results do not depend on the releases of the servers.
VERSIONS = {
    "AlterConfigs": 2,
    "ApiVersions": 0,
    "CreatePartitions": 3,
    "CreateTopics": 7,
    "DeleteGroups": 2,
    "DeleteRecords": 2,
    "DeleteTopics": 6,
    "DescribeConfigs": 4,
    "DescribeGroups": 5,
    "Fetch": 12,
    "FindCoordinator": 3,
    "Heartbeat": 4,
    "IncrementalAlterConfigs": 1,
    "InitProducerId": 4,
    "JoinGroup": 9,
    "LeaveGroup": 5,
    "ListGroups": 5,
    "ListOffsets": 6,
    "Metadata": 12,
    "OffsetCommit": 8,
    "OffsetDelete": 0,
    "OffsetFetch": 8,
    "Produce": 9,
    "SyncGroup": 5,
}


class Unsupported(Exception):
    """The server does not advertise the version of a request."""


def error_name(code):
    return errors.for_code(code).message or str(code)


class Connection:
    def __init__(self, address):
        host, port = address.rsplit(":", 1)
        self._socket = socket.create_connection((host, int(port)), TIMEOUT)
        self._reader = self._socket.makefile("rb")
        self._versions = None
        self._versions = {one.api_key: one for one in self.call("ApiVersions").api_keys}

    def close(self):
        self._reader.close()
        self._socket.close()

    def call(self, api, **fields):
        return self.send(api, **fields)()

    def send(self, api, version=None, **fields):
        """Sends a request whose structures are dictionaries. Returns a function that waits for the response."""
        version, kind = VERSIONS[api] if version is None else version, _message(f"{api}Request")
        if self._versions is not None:
            offered = self._versions.get(kind.API_KEY)
            if not offered or not offered.min_version <= version <= offered.max_version:
                raise Unsupported(f"{api} {version}")
        request = _build(kind, fields, version=version)
        request.with_header(client_id="comparison")
        self._socket.sendall(request.encode(header=True, framed=True))

        def receive():
            prefix = self._reader.read(4)
            if not prefix:
                raise ConnectionError(f"the server disconnected after {api}")
            frame = self._reader.read(*struct.unpack(">i", prefix))
            return _message(f"{api}Response").decode(frame, version=version, header=True)

        return receive


def _message(name):
    return next(getattr(module, name) for module in (admin, consumer, metadata, producer) if hasattr(module, name))


def _build(kind, fields, **options):
    def convert(field, value):
        if value is not None and field.is_struct_array():
            return [_build(field.data_class, item) for item in value]
        return value

    return kind(**{name: convert(kind.fields[name], value) for name, value in fields.items()}, **options)
