from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Mapping as _Mapping, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class SettingValues(_message.Message):
    __slots__ = ("meta_voters_max", "replace_after_us", "moves_per_node_max", "default_replicas")
    META_VOTERS_MAX_FIELD_NUMBER: _ClassVar[int]
    REPLACE_AFTER_US_FIELD_NUMBER: _ClassVar[int]
    MOVES_PER_NODE_MAX_FIELD_NUMBER: _ClassVar[int]
    DEFAULT_REPLICAS_FIELD_NUMBER: _ClassVar[int]
    meta_voters_max: int
    replace_after_us: int
    moves_per_node_max: int
    default_replicas: int
    def __init__(self, meta_voters_max: _Optional[int] = ..., replace_after_us: _Optional[int] = ..., moves_per_node_max: _Optional[int] = ..., default_replicas: _Optional[int] = ...) -> None: ...

class GetSettingsRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class GetSettingsResponse(_message.Message):
    __slots__ = ("settings", "defaults")
    SETTINGS_FIELD_NUMBER: _ClassVar[int]
    DEFAULTS_FIELD_NUMBER: _ClassVar[int]
    settings: SettingValues
    defaults: SettingValues
    def __init__(self, settings: _Optional[_Union[SettingValues, _Mapping]] = ..., defaults: _Optional[_Union[SettingValues, _Mapping]] = ...) -> None: ...

class SetSettingsRequest(_message.Message):
    __slots__ = ("settings", "request_id")
    SETTINGS_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    settings: SettingValues
    request_id: str
    def __init__(self, settings: _Optional[_Union[SettingValues, _Mapping]] = ..., request_id: _Optional[str] = ...) -> None: ...

class SetSettingsResponse(_message.Message):
    __slots__ = ("settings",)
    SETTINGS_FIELD_NUMBER: _ClassVar[int]
    settings: SettingValues
    def __init__(self, settings: _Optional[_Union[SettingValues, _Mapping]] = ...) -> None: ...

class Tier(_message.Message):
    __slots__ = ("location", "delete_after_us", "next_location")
    LOCATION_FIELD_NUMBER: _ClassVar[int]
    DELETE_AFTER_US_FIELD_NUMBER: _ClassVar[int]
    NEXT_LOCATION_FIELD_NUMBER: _ClassVar[int]
    location: str
    delete_after_us: int
    next_location: str
    def __init__(self, location: _Optional[str] = ..., delete_after_us: _Optional[int] = ..., next_location: _Optional[str] = ...) -> None: ...

class GetTierRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class GetTierResponse(_message.Message):
    __slots__ = ("tier",)
    TIER_FIELD_NUMBER: _ClassVar[int]
    tier: Tier
    def __init__(self, tier: _Optional[_Union[Tier, _Mapping]] = ...) -> None: ...

class SetTierRequest(_message.Message):
    __slots__ = ("location", "delete_after_us", "claim", "accept_loss")
    LOCATION_FIELD_NUMBER: _ClassVar[int]
    DELETE_AFTER_US_FIELD_NUMBER: _ClassVar[int]
    CLAIM_FIELD_NUMBER: _ClassVar[int]
    ACCEPT_LOSS_FIELD_NUMBER: _ClassVar[int]
    location: str
    delete_after_us: int
    claim: bool
    accept_loss: bool
    def __init__(self, location: _Optional[str] = ..., delete_after_us: _Optional[int] = ..., claim: bool = ..., accept_loss: bool = ...) -> None: ...

class SetTierResponse(_message.Message):
    __slots__ = ("tier",)
    TIER_FIELD_NUMBER: _ClassVar[int]
    tier: Tier
    def __init__(self, tier: _Optional[_Union[Tier, _Mapping]] = ...) -> None: ...
