from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Iterable as _Iterable, Mapping as _Mapping, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class AccessMode(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    ACCESS_MODE_UNSPECIFIED: _ClassVar[AccessMode]
    ACCESS_MODE_OPEN: _ClassVar[AccessMode]
    ACCESS_MODE_WATCHED: _ClassVar[AccessMode]
    ACCESS_MODE_CLOSED: _ClassVar[AccessMode]

class Action(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    ACTION_UNSPECIFIED: _ClassVar[Action]
    ACTION_PUBLISH: _ClassVar[Action]
    ACTION_READ: _ClassVar[Action]
    ACTION_CONSUME: _ClassVar[Action]
    ACTION_OBSERVE: _ClassVar[Action]
    ACTION_MANAGE: _ClassVar[Action]
    ACTION_OPERATE: _ClassVar[Action]
    ACTION_BACKUP: _ClassVar[Action]
ACCESS_MODE_UNSPECIFIED: AccessMode
ACCESS_MODE_OPEN: AccessMode
ACCESS_MODE_WATCHED: AccessMode
ACCESS_MODE_CLOSED: AccessMode
ACTION_UNSPECIFIED: Action
ACTION_PUBLISH: Action
ACTION_READ: Action
ACTION_CONSUME: Action
ACTION_OBSERVE: Action
ACTION_MANAGE: Action
ACTION_OPERATE: Action
ACTION_BACKUP: Action

class Grant(_message.Message):
    __slots__ = ("actions", "namespace", "stream", "subjects")
    ACTIONS_FIELD_NUMBER: _ClassVar[int]
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    STREAM_FIELD_NUMBER: _ClassVar[int]
    SUBJECTS_FIELD_NUMBER: _ClassVar[int]
    actions: _containers.RepeatedScalarFieldContainer[Action]
    namespace: str
    stream: str
    subjects: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, actions: _Optional[_Iterable[_Union[Action, str]]] = ..., namespace: _Optional[str] = ..., stream: _Optional[str] = ..., subjects: _Optional[_Iterable[str]] = ...) -> None: ...

class Credential(_message.Message):
    __slots__ = ("id", "key_sha256", "certificate_name", "nkey", "token", "expires_us", "description", "created_us")
    ID_FIELD_NUMBER: _ClassVar[int]
    KEY_SHA256_FIELD_NUMBER: _ClassVar[int]
    CERTIFICATE_NAME_FIELD_NUMBER: _ClassVar[int]
    NKEY_FIELD_NUMBER: _ClassVar[int]
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    EXPIRES_US_FIELD_NUMBER: _ClassVar[int]
    DESCRIPTION_FIELD_NUMBER: _ClassVar[int]
    CREATED_US_FIELD_NUMBER: _ClassVar[int]
    id: str
    key_sha256: bytes
    certificate_name: str
    nkey: str
    token: TokenMatch
    expires_us: int
    description: str
    created_us: int
    def __init__(self, id: _Optional[str] = ..., key_sha256: _Optional[bytes] = ..., certificate_name: _Optional[str] = ..., nkey: _Optional[str] = ..., token: _Optional[_Union[TokenMatch, _Mapping]] = ..., expires_us: _Optional[int] = ..., description: _Optional[str] = ..., created_us: _Optional[int] = ...) -> None: ...

class TokenMatch(_message.Message):
    __slots__ = ("issuer", "claim", "value")
    ISSUER_FIELD_NUMBER: _ClassVar[int]
    CLAIM_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    issuer: str
    claim: str
    value: str
    def __init__(self, issuer: _Optional[str] = ..., claim: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...

class Issuer(_message.Message):
    __slots__ = ("name", "url", "audiences", "discovery_url", "jwks", "kubernetes", "ca_pem", "lifetime_max_us", "refresh_interval_us", "groups_claim", "group_roles", "carried_from", "client_id", "scopes", "state")
    NAME_FIELD_NUMBER: _ClassVar[int]
    URL_FIELD_NUMBER: _ClassVar[int]
    AUDIENCES_FIELD_NUMBER: _ClassVar[int]
    DISCOVERY_URL_FIELD_NUMBER: _ClassVar[int]
    JWKS_FIELD_NUMBER: _ClassVar[int]
    KUBERNETES_FIELD_NUMBER: _ClassVar[int]
    CA_PEM_FIELD_NUMBER: _ClassVar[int]
    LIFETIME_MAX_US_FIELD_NUMBER: _ClassVar[int]
    REFRESH_INTERVAL_US_FIELD_NUMBER: _ClassVar[int]
    GROUPS_CLAIM_FIELD_NUMBER: _ClassVar[int]
    GROUP_ROLES_FIELD_NUMBER: _ClassVar[int]
    CARRIED_FROM_FIELD_NUMBER: _ClassVar[int]
    CLIENT_ID_FIELD_NUMBER: _ClassVar[int]
    SCOPES_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    name: str
    url: str
    audiences: _containers.RepeatedScalarFieldContainer[str]
    discovery_url: str
    jwks: str
    kubernetes: bool
    ca_pem: str
    lifetime_max_us: int
    refresh_interval_us: int
    groups_claim: str
    group_roles: _containers.RepeatedCompositeFieldContainer[GroupRole]
    carried_from: _containers.RepeatedScalarFieldContainer[str]
    client_id: str
    scopes: _containers.RepeatedScalarFieldContainer[str]
    state: IssuerState
    def __init__(self, name: _Optional[str] = ..., url: _Optional[str] = ..., audiences: _Optional[_Iterable[str]] = ..., discovery_url: _Optional[str] = ..., jwks: _Optional[str] = ..., kubernetes: bool = ..., ca_pem: _Optional[str] = ..., lifetime_max_us: _Optional[int] = ..., refresh_interval_us: _Optional[int] = ..., groups_claim: _Optional[str] = ..., group_roles: _Optional[_Iterable[_Union[GroupRole, _Mapping]]] = ..., carried_from: _Optional[_Iterable[str]] = ..., client_id: _Optional[str] = ..., scopes: _Optional[_Iterable[str]] = ..., state: _Optional[_Union[IssuerState, _Mapping]] = ...) -> None: ...

class GroupRole(_message.Message):
    __slots__ = ("group", "role")
    GROUP_FIELD_NUMBER: _ClassVar[int]
    ROLE_FIELD_NUMBER: _ClassVar[int]
    group: str
    role: str
    def __init__(self, group: _Optional[str] = ..., role: _Optional[str] = ...) -> None: ...

class IssuerState(_message.Message):
    __slots__ = ("url", "keys", "fetched_us", "authorization_endpoint", "token_endpoint", "device_authorization_endpoint")
    URL_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    FETCHED_US_FIELD_NUMBER: _ClassVar[int]
    AUTHORIZATION_ENDPOINT_FIELD_NUMBER: _ClassVar[int]
    TOKEN_ENDPOINT_FIELD_NUMBER: _ClassVar[int]
    DEVICE_AUTHORIZATION_ENDPOINT_FIELD_NUMBER: _ClassVar[int]
    url: str
    keys: _containers.RepeatedCompositeFieldContainer[SigningKey]
    fetched_us: int
    authorization_endpoint: str
    token_endpoint: str
    device_authorization_endpoint: str
    def __init__(self, url: _Optional[str] = ..., keys: _Optional[_Iterable[_Union[SigningKey, _Mapping]]] = ..., fetched_us: _Optional[int] = ..., authorization_endpoint: _Optional[str] = ..., token_endpoint: _Optional[str] = ..., device_authorization_endpoint: _Optional[str] = ...) -> None: ...

class SigningKey(_message.Message):
    __slots__ = ("id", "jwk")
    ID_FIELD_NUMBER: _ClassVar[int]
    JWK_FIELD_NUMBER: _ClassVar[int]
    id: str
    jwk: str
    def __init__(self, id: _Optional[str] = ..., jwk: _Optional[str] = ...) -> None: ...

class UserQuota(_message.Message):
    __slots__ = ("sessions", "publish_bytes_per_second", "read_bytes_per_second")
    SESSIONS_FIELD_NUMBER: _ClassVar[int]
    PUBLISH_BYTES_PER_SECOND_FIELD_NUMBER: _ClassVar[int]
    READ_BYTES_PER_SECOND_FIELD_NUMBER: _ClassVar[int]
    sessions: int
    publish_bytes_per_second: int
    read_bytes_per_second: int
    def __init__(self, sessions: _Optional[int] = ..., publish_bytes_per_second: _Optional[int] = ..., read_bytes_per_second: _Optional[int] = ...) -> None: ...

class User(_message.Message):
    __slots__ = ("name", "roles", "grants", "credentials", "quota", "disabled", "created_us", "nats_namespace", "former_names")
    NAME_FIELD_NUMBER: _ClassVar[int]
    ROLES_FIELD_NUMBER: _ClassVar[int]
    GRANTS_FIELD_NUMBER: _ClassVar[int]
    CREDENTIALS_FIELD_NUMBER: _ClassVar[int]
    QUOTA_FIELD_NUMBER: _ClassVar[int]
    DISABLED_FIELD_NUMBER: _ClassVar[int]
    CREATED_US_FIELD_NUMBER: _ClassVar[int]
    NATS_NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    FORMER_NAMES_FIELD_NUMBER: _ClassVar[int]
    name: str
    roles: _containers.RepeatedScalarFieldContainer[str]
    grants: _containers.RepeatedCompositeFieldContainer[Grant]
    credentials: _containers.RepeatedCompositeFieldContainer[Credential]
    quota: UserQuota
    disabled: bool
    created_us: int
    nats_namespace: str
    former_names: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, name: _Optional[str] = ..., roles: _Optional[_Iterable[str]] = ..., grants: _Optional[_Iterable[_Union[Grant, _Mapping]]] = ..., credentials: _Optional[_Iterable[_Union[Credential, _Mapping]]] = ..., quota: _Optional[_Union[UserQuota, _Mapping]] = ..., disabled: bool = ..., created_us: _Optional[int] = ..., nats_namespace: _Optional[str] = ..., former_names: _Optional[_Iterable[str]] = ...) -> None: ...

class Role(_message.Message):
    __slots__ = ("name", "grants", "built_in")
    NAME_FIELD_NUMBER: _ClassVar[int]
    GRANTS_FIELD_NUMBER: _ClassVar[int]
    BUILT_IN_FIELD_NUMBER: _ClassVar[int]
    name: str
    grants: _containers.RepeatedCompositeFieldContainer[Grant]
    built_in: bool
    def __init__(self, name: _Optional[str] = ..., grants: _Optional[_Iterable[_Union[Grant, _Mapping]]] = ..., built_in: bool = ...) -> None: ...

class NamespaceQuota(_message.Message):
    __slots__ = ("namespace", "streams", "bytes")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    STREAMS_FIELD_NUMBER: _ClassVar[int]
    BYTES_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    streams: int
    bytes: int
    def __init__(self, namespace: _Optional[str] = ..., streams: _Optional[int] = ..., bytes: _Optional[int] = ...) -> None: ...

class Propagation(_message.Message):
    __slots__ = ("revision", "unconfirmed_nodes")
    REVISION_FIELD_NUMBER: _ClassVar[int]
    UNCONFIRMED_NODES_FIELD_NUMBER: _ClassVar[int]
    revision: int
    unconfirmed_nodes: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, revision: _Optional[int] = ..., unconfirmed_nodes: _Optional[_Iterable[str]] = ...) -> None: ...

class WhoAmIRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class WhoAmIResponse(_message.Message):
    __slots__ = ("user", "credential_id", "roles", "grants", "mode", "expires_us", "quota", "token_subject", "login_issuers")
    USER_FIELD_NUMBER: _ClassVar[int]
    CREDENTIAL_ID_FIELD_NUMBER: _ClassVar[int]
    ROLES_FIELD_NUMBER: _ClassVar[int]
    GRANTS_FIELD_NUMBER: _ClassVar[int]
    MODE_FIELD_NUMBER: _ClassVar[int]
    EXPIRES_US_FIELD_NUMBER: _ClassVar[int]
    QUOTA_FIELD_NUMBER: _ClassVar[int]
    TOKEN_SUBJECT_FIELD_NUMBER: _ClassVar[int]
    LOGIN_ISSUERS_FIELD_NUMBER: _ClassVar[int]
    user: str
    credential_id: str
    roles: _containers.RepeatedScalarFieldContainer[str]
    grants: _containers.RepeatedCompositeFieldContainer[Grant]
    mode: AccessMode
    expires_us: int
    quota: UserQuota
    token_subject: str
    login_issuers: _containers.RepeatedCompositeFieldContainer[Issuer]
    def __init__(self, user: _Optional[str] = ..., credential_id: _Optional[str] = ..., roles: _Optional[_Iterable[str]] = ..., grants: _Optional[_Iterable[_Union[Grant, _Mapping]]] = ..., mode: _Optional[_Union[AccessMode, str]] = ..., expires_us: _Optional[int] = ..., quota: _Optional[_Union[UserQuota, _Mapping]] = ..., token_subject: _Optional[str] = ..., login_issuers: _Optional[_Iterable[_Union[Issuer, _Mapping]]] = ...) -> None: ...

class RenewSessionsRequest(_message.Message):
    __slots__ = ("renewal_id",)
    RENEWAL_ID_FIELD_NUMBER: _ClassVar[int]
    renewal_id: str
    def __init__(self, renewal_id: _Optional[str] = ...) -> None: ...

class RenewSessionsResponse(_message.Message):
    __slots__ = ("renewed",)
    RENEWED_FIELD_NUMBER: _ClassVar[int]
    renewed: int
    def __init__(self, renewed: _Optional[int] = ...) -> None: ...

class SetAccessModeRequest(_message.Message):
    __slots__ = ("mode", "request_id")
    MODE_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    mode: AccessMode
    request_id: str
    def __init__(self, mode: _Optional[_Union[AccessMode, str]] = ..., request_id: _Optional[str] = ...) -> None: ...

class SetAccessModeResponse(_message.Message):
    __slots__ = ("previous_mode", "administrators", "propagation")
    PREVIOUS_MODE_FIELD_NUMBER: _ClassVar[int]
    ADMINISTRATORS_FIELD_NUMBER: _ClassVar[int]
    PROPAGATION_FIELD_NUMBER: _ClassVar[int]
    previous_mode: AccessMode
    administrators: _containers.RepeatedScalarFieldContainer[str]
    propagation: Propagation
    def __init__(self, previous_mode: _Optional[_Union[AccessMode, str]] = ..., administrators: _Optional[_Iterable[str]] = ..., propagation: _Optional[_Union[Propagation, _Mapping]] = ...) -> None: ...

class GetAccessReportRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class GetAccessReportResponse(_message.Message):
    __slots__ = ("mode", "mode_since_us", "denials", "unlisted", "silent_nodes", "administrators")
    MODE_FIELD_NUMBER: _ClassVar[int]
    MODE_SINCE_US_FIELD_NUMBER: _ClassVar[int]
    DENIALS_FIELD_NUMBER: _ClassVar[int]
    UNLISTED_FIELD_NUMBER: _ClassVar[int]
    SILENT_NODES_FIELD_NUMBER: _ClassVar[int]
    ADMINISTRATORS_FIELD_NUMBER: _ClassVar[int]
    mode: AccessMode
    mode_since_us: int
    denials: _containers.RepeatedCompositeFieldContainer[Denial]
    unlisted: int
    silent_nodes: _containers.RepeatedScalarFieldContainer[str]
    administrators: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, mode: _Optional[_Union[AccessMode, str]] = ..., mode_since_us: _Optional[int] = ..., denials: _Optional[_Iterable[_Union[Denial, _Mapping]]] = ..., unlisted: _Optional[int] = ..., silent_nodes: _Optional[_Iterable[str]] = ..., administrators: _Optional[_Iterable[str]] = ...) -> None: ...

class Denial(_message.Message):
    __slots__ = ("user", "grant", "count", "last_us", "command")
    USER_FIELD_NUMBER: _ClassVar[int]
    GRANT_FIELD_NUMBER: _ClassVar[int]
    COUNT_FIELD_NUMBER: _ClassVar[int]
    LAST_US_FIELD_NUMBER: _ClassVar[int]
    COMMAND_FIELD_NUMBER: _ClassVar[int]
    user: str
    grant: Grant
    count: int
    last_us: int
    command: str
    def __init__(self, user: _Optional[str] = ..., grant: _Optional[_Union[Grant, _Mapping]] = ..., count: _Optional[int] = ..., last_us: _Optional[int] = ..., command: _Optional[str] = ...) -> None: ...

class CreateUserRequest(_message.Message):
    __slots__ = ("user", "request_id", "restored")
    USER_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    RESTORED_FIELD_NUMBER: _ClassVar[int]
    user: User
    request_id: str
    restored: bool
    def __init__(self, user: _Optional[_Union[User, _Mapping]] = ..., request_id: _Optional[str] = ..., restored: bool = ...) -> None: ...

class CreateUserResponse(_message.Message):
    __slots__ = ("user", "existed", "propagation")
    USER_FIELD_NUMBER: _ClassVar[int]
    EXISTED_FIELD_NUMBER: _ClassVar[int]
    PROPAGATION_FIELD_NUMBER: _ClassVar[int]
    user: User
    existed: bool
    propagation: Propagation
    def __init__(self, user: _Optional[_Union[User, _Mapping]] = ..., existed: bool = ..., propagation: _Optional[_Union[Propagation, _Mapping]] = ...) -> None: ...

class GetUserRequest(_message.Message):
    __slots__ = ("name",)
    NAME_FIELD_NUMBER: _ClassVar[int]
    name: str
    def __init__(self, name: _Optional[str] = ...) -> None: ...

class GetUserResponse(_message.Message):
    __slots__ = ("user",)
    USER_FIELD_NUMBER: _ClassVar[int]
    user: User
    def __init__(self, user: _Optional[_Union[User, _Mapping]] = ...) -> None: ...

class ListUsersRequest(_message.Message):
    __slots__ = ("page_size", "page_token", "local_grants_only")
    PAGE_SIZE_FIELD_NUMBER: _ClassVar[int]
    PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    LOCAL_GRANTS_ONLY_FIELD_NUMBER: _ClassVar[int]
    page_size: int
    page_token: str
    local_grants_only: bool
    def __init__(self, page_size: _Optional[int] = ..., page_token: _Optional[str] = ..., local_grants_only: bool = ...) -> None: ...

class ListUsersResponse(_message.Message):
    __slots__ = ("users", "next_page_token")
    USERS_FIELD_NUMBER: _ClassVar[int]
    NEXT_PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    users: _containers.RepeatedCompositeFieldContainer[User]
    next_page_token: str
    def __init__(self, users: _Optional[_Iterable[_Union[User, _Mapping]]] = ..., next_page_token: _Optional[str] = ...) -> None: ...

class UpdateUserRequest(_message.Message):
    __slots__ = ("name", "add_roles", "remove_roles", "add_grants", "remove_grants", "add_credentials", "remove_credentials", "quota", "disabled", "request_id", "nats_namespace")
    NAME_FIELD_NUMBER: _ClassVar[int]
    ADD_ROLES_FIELD_NUMBER: _ClassVar[int]
    REMOVE_ROLES_FIELD_NUMBER: _ClassVar[int]
    ADD_GRANTS_FIELD_NUMBER: _ClassVar[int]
    REMOVE_GRANTS_FIELD_NUMBER: _ClassVar[int]
    ADD_CREDENTIALS_FIELD_NUMBER: _ClassVar[int]
    REMOVE_CREDENTIALS_FIELD_NUMBER: _ClassVar[int]
    QUOTA_FIELD_NUMBER: _ClassVar[int]
    DISABLED_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    NATS_NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    name: str
    add_roles: _containers.RepeatedScalarFieldContainer[str]
    remove_roles: _containers.RepeatedScalarFieldContainer[str]
    add_grants: _containers.RepeatedCompositeFieldContainer[Grant]
    remove_grants: _containers.RepeatedCompositeFieldContainer[Grant]
    add_credentials: _containers.RepeatedCompositeFieldContainer[Credential]
    remove_credentials: _containers.RepeatedScalarFieldContainer[str]
    quota: UserQuota
    disabled: bool
    request_id: str
    nats_namespace: str
    def __init__(self, name: _Optional[str] = ..., add_roles: _Optional[_Iterable[str]] = ..., remove_roles: _Optional[_Iterable[str]] = ..., add_grants: _Optional[_Iterable[_Union[Grant, _Mapping]]] = ..., remove_grants: _Optional[_Iterable[_Union[Grant, _Mapping]]] = ..., add_credentials: _Optional[_Iterable[_Union[Credential, _Mapping]]] = ..., remove_credentials: _Optional[_Iterable[str]] = ..., quota: _Optional[_Union[UserQuota, _Mapping]] = ..., disabled: bool = ..., request_id: _Optional[str] = ..., nats_namespace: _Optional[str] = ...) -> None: ...

class UpdateUserResponse(_message.Message):
    __slots__ = ("user", "propagation")
    USER_FIELD_NUMBER: _ClassVar[int]
    PROPAGATION_FIELD_NUMBER: _ClassVar[int]
    user: User
    propagation: Propagation
    def __init__(self, user: _Optional[_Union[User, _Mapping]] = ..., propagation: _Optional[_Union[Propagation, _Mapping]] = ...) -> None: ...

class DeleteUserRequest(_message.Message):
    __slots__ = ("name", "request_id")
    NAME_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    name: str
    request_id: str
    def __init__(self, name: _Optional[str] = ..., request_id: _Optional[str] = ...) -> None: ...

class DeleteUserResponse(_message.Message):
    __slots__ = ("propagation",)
    PROPAGATION_FIELD_NUMBER: _ClassVar[int]
    propagation: Propagation
    def __init__(self, propagation: _Optional[_Union[Propagation, _Mapping]] = ...) -> None: ...

class CreateRoleRequest(_message.Message):
    __slots__ = ("role", "request_id")
    ROLE_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    role: Role
    request_id: str
    def __init__(self, role: _Optional[_Union[Role, _Mapping]] = ..., request_id: _Optional[str] = ...) -> None: ...

class CreateRoleResponse(_message.Message):
    __slots__ = ("role", "existed", "propagation")
    ROLE_FIELD_NUMBER: _ClassVar[int]
    EXISTED_FIELD_NUMBER: _ClassVar[int]
    PROPAGATION_FIELD_NUMBER: _ClassVar[int]
    role: Role
    existed: bool
    propagation: Propagation
    def __init__(self, role: _Optional[_Union[Role, _Mapping]] = ..., existed: bool = ..., propagation: _Optional[_Union[Propagation, _Mapping]] = ...) -> None: ...

class ListRolesRequest(_message.Message):
    __slots__ = ("page_size", "page_token")
    PAGE_SIZE_FIELD_NUMBER: _ClassVar[int]
    PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    page_size: int
    page_token: str
    def __init__(self, page_size: _Optional[int] = ..., page_token: _Optional[str] = ...) -> None: ...

class ListRolesResponse(_message.Message):
    __slots__ = ("roles", "next_page_token")
    ROLES_FIELD_NUMBER: _ClassVar[int]
    NEXT_PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    roles: _containers.RepeatedCompositeFieldContainer[Role]
    next_page_token: str
    def __init__(self, roles: _Optional[_Iterable[_Union[Role, _Mapping]]] = ..., next_page_token: _Optional[str] = ...) -> None: ...

class UpdateRoleRequest(_message.Message):
    __slots__ = ("name", "add_grants", "remove_grants", "request_id")
    NAME_FIELD_NUMBER: _ClassVar[int]
    ADD_GRANTS_FIELD_NUMBER: _ClassVar[int]
    REMOVE_GRANTS_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    name: str
    add_grants: _containers.RepeatedCompositeFieldContainer[Grant]
    remove_grants: _containers.RepeatedCompositeFieldContainer[Grant]
    request_id: str
    def __init__(self, name: _Optional[str] = ..., add_grants: _Optional[_Iterable[_Union[Grant, _Mapping]]] = ..., remove_grants: _Optional[_Iterable[_Union[Grant, _Mapping]]] = ..., request_id: _Optional[str] = ...) -> None: ...

class UpdateRoleResponse(_message.Message):
    __slots__ = ("role", "propagation")
    ROLE_FIELD_NUMBER: _ClassVar[int]
    PROPAGATION_FIELD_NUMBER: _ClassVar[int]
    role: Role
    propagation: Propagation
    def __init__(self, role: _Optional[_Union[Role, _Mapping]] = ..., propagation: _Optional[_Union[Propagation, _Mapping]] = ...) -> None: ...

class DeleteRoleRequest(_message.Message):
    __slots__ = ("name", "request_id")
    NAME_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    name: str
    request_id: str
    def __init__(self, name: _Optional[str] = ..., request_id: _Optional[str] = ...) -> None: ...

class DeleteRoleResponse(_message.Message):
    __slots__ = ("propagation",)
    PROPAGATION_FIELD_NUMBER: _ClassVar[int]
    propagation: Propagation
    def __init__(self, propagation: _Optional[_Union[Propagation, _Mapping]] = ...) -> None: ...

class SetIssuerRequest(_message.Message):
    __slots__ = ("issuer", "request_id", "replace", "restored")
    ISSUER_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    REPLACE_FIELD_NUMBER: _ClassVar[int]
    RESTORED_FIELD_NUMBER: _ClassVar[int]
    issuer: Issuer
    request_id: str
    replace: bool
    restored: bool
    def __init__(self, issuer: _Optional[_Union[Issuer, _Mapping]] = ..., request_id: _Optional[str] = ..., replace: bool = ..., restored: bool = ...) -> None: ...

class SetIssuerResponse(_message.Message):
    __slots__ = ("issuer", "existed", "propagation")
    ISSUER_FIELD_NUMBER: _ClassVar[int]
    EXISTED_FIELD_NUMBER: _ClassVar[int]
    PROPAGATION_FIELD_NUMBER: _ClassVar[int]
    issuer: Issuer
    existed: bool
    propagation: Propagation
    def __init__(self, issuer: _Optional[_Union[Issuer, _Mapping]] = ..., existed: bool = ..., propagation: _Optional[_Union[Propagation, _Mapping]] = ...) -> None: ...

class ListIssuersRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ListIssuersResponse(_message.Message):
    __slots__ = ("issuers",)
    ISSUERS_FIELD_NUMBER: _ClassVar[int]
    issuers: _containers.RepeatedCompositeFieldContainer[Issuer]
    def __init__(self, issuers: _Optional[_Iterable[_Union[Issuer, _Mapping]]] = ...) -> None: ...

class DeleteIssuerRequest(_message.Message):
    __slots__ = ("name", "request_id")
    NAME_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    name: str
    request_id: str
    def __init__(self, name: _Optional[str] = ..., request_id: _Optional[str] = ...) -> None: ...

class DeleteIssuerResponse(_message.Message):
    __slots__ = ("propagation",)
    PROPAGATION_FIELD_NUMBER: _ClassVar[int]
    propagation: Propagation
    def __init__(self, propagation: _Optional[_Union[Propagation, _Mapping]] = ...) -> None: ...

class SetNamespaceQuotaRequest(_message.Message):
    __slots__ = ("quota", "request_id")
    QUOTA_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    quota: NamespaceQuota
    request_id: str
    def __init__(self, quota: _Optional[_Union[NamespaceQuota, _Mapping]] = ..., request_id: _Optional[str] = ...) -> None: ...

class SetNamespaceQuotaResponse(_message.Message):
    __slots__ = ("propagation",)
    PROPAGATION_FIELD_NUMBER: _ClassVar[int]
    propagation: Propagation
    def __init__(self, propagation: _Optional[_Union[Propagation, _Mapping]] = ...) -> None: ...

class ListNamespaceQuotasRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ListNamespaceQuotasResponse(_message.Message):
    __slots__ = ("namespaces",)
    NAMESPACES_FIELD_NUMBER: _ClassVar[int]
    namespaces: _containers.RepeatedCompositeFieldContainer[NamespaceUsage]
    def __init__(self, namespaces: _Optional[_Iterable[_Union[NamespaceUsage, _Mapping]]] = ...) -> None: ...

class NamespaceUsage(_message.Message):
    __slots__ = ("quota", "streams", "bytes")
    QUOTA_FIELD_NUMBER: _ClassVar[int]
    STREAMS_FIELD_NUMBER: _ClassVar[int]
    BYTES_FIELD_NUMBER: _ClassVar[int]
    quota: NamespaceQuota
    streams: int
    bytes: int
    def __init__(self, quota: _Optional[_Union[NamespaceQuota, _Mapping]] = ..., streams: _Optional[int] = ..., bytes: _Optional[int] = ...) -> None: ...
