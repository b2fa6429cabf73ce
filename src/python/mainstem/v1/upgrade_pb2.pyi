from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Iterable as _Iterable, Mapping as _Mapping, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class UpgradeAction(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    UPGRADE_ACTION_UNSPECIFIED: _ClassVar[UpgradeAction]
    UPGRADE_ACTION_HOLD: _ClassVar[UpgradeAction]
    UPGRADE_ACTION_RELEASE: _ClassVar[UpgradeAction]
    UPGRADE_ACTION_FINISH: _ClassVar[UpgradeAction]
UPGRADE_ACTION_UNSPECIFIED: UpgradeAction
UPGRADE_ACTION_HOLD: UpgradeAction
UPGRADE_ACTION_RELEASE: UpgradeAction
UPGRADE_ACTION_FINISH: UpgradeAction

class GetUpgradeRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class GetUpgradeResponse(_message.Message):
    __slots__ = ("upgrade",)
    UPGRADE_FIELD_NUMBER: _ClassVar[int]
    upgrade: Upgrade
    def __init__(self, upgrade: _Optional[_Union[Upgrade, _Mapping]] = ...) -> None: ...

class UpdateUpgradeRequest(_message.Message):
    __slots__ = ("action", "one_replica")
    ACTION_FIELD_NUMBER: _ClassVar[int]
    ONE_REPLICA_FIELD_NUMBER: _ClassVar[int]
    action: UpgradeAction
    one_replica: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, action: _Optional[_Union[UpgradeAction, str]] = ..., one_replica: _Optional[_Iterable[str]] = ...) -> None: ...

class UpdateUpgradeResponse(_message.Message):
    __slots__ = ("upgrade",)
    UPGRADE_FIELD_NUMBER: _ClassVar[int]
    upgrade: Upgrade
    def __init__(self, upgrade: _Optional[_Union[Upgrade, _Mapping]] = ...) -> None: ...

class Upgrade(_message.Message):
    __slots__ = ("cluster_version", "newest_version", "held", "activates_us", "nodes", "changes")
    CLUSTER_VERSION_FIELD_NUMBER: _ClassVar[int]
    NEWEST_VERSION_FIELD_NUMBER: _ClassVar[int]
    HELD_FIELD_NUMBER: _ClassVar[int]
    ACTIVATES_US_FIELD_NUMBER: _ClassVar[int]
    NODES_FIELD_NUMBER: _ClassVar[int]
    CHANGES_FIELD_NUMBER: _ClassVar[int]
    cluster_version: int
    newest_version: int
    held: bool
    activates_us: int
    nodes: _containers.RepeatedCompositeFieldContainer[UpgradeNode]
    changes: _containers.RepeatedCompositeFieldContainer[UpgradeChange]
    def __init__(self, cluster_version: _Optional[int] = ..., newest_version: _Optional[int] = ..., held: bool = ..., activates_us: _Optional[int] = ..., nodes: _Optional[_Iterable[_Union[UpgradeNode, _Mapping]]] = ..., changes: _Optional[_Iterable[_Union[UpgradeChange, _Mapping]]] = ...) -> None: ...

class UpgradeNode(_message.Message):
    __slots__ = ("name", "version", "cluster_version_max", "live")
    NAME_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_VERSION_MAX_FIELD_NUMBER: _ClassVar[int]
    LIVE_FIELD_NUMBER: _ClassVar[int]
    name: str
    version: str
    cluster_version_max: int
    live: bool
    def __init__(self, name: _Optional[str] = ..., version: _Optional[str] = ..., cluster_version_max: _Optional[int] = ..., live: bool = ...) -> None: ...

class UpgradeChange(_message.Message):
    __slots__ = ("description", "streams", "stream_count", "bytes")
    DESCRIPTION_FIELD_NUMBER: _ClassVar[int]
    STREAMS_FIELD_NUMBER: _ClassVar[int]
    STREAM_COUNT_FIELD_NUMBER: _ClassVar[int]
    BYTES_FIELD_NUMBER: _ClassVar[int]
    description: str
    streams: _containers.RepeatedCompositeFieldContainer[UpgradeStream]
    stream_count: int
    bytes: int
    def __init__(self, description: _Optional[str] = ..., streams: _Optional[_Iterable[_Union[UpgradeStream, _Mapping]]] = ..., stream_count: _Optional[int] = ..., bytes: _Optional[int] = ...) -> None: ...

class UpgradeStream(_message.Message):
    __slots__ = ("namespace", "name", "bytes")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    BYTES_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    name: str
    bytes: int
    def __init__(self, namespace: _Optional[str] = ..., name: _Optional[str] = ..., bytes: _Optional[int] = ...) -> None: ...
