//! The protocol messages of release 0.2.0, and their conversions.

use std::fmt;
use std::time::Duration;

use bytes::Bytes;

use super::convert::Convert;
use super::*;
use crate::model::{micros, partition};
use crate::wire::v1;

/// The generated messages and stubs of release 0.2.0. They work with every later server, and omit later fields.
#[allow(clippy::all, clippy::pedantic, missing_docs)]
pub mod proto {
    tonic::include_proto!("mainstem.v1");
}

/// Converts between two versions of a message through their common encoding.
fn transcode<T: prost::Message + Default>(message: &impl prost::Message) -> T {
    T::decode(Bytes::from(message.encode_to_vec())).expect("the protocol is backward compatible")
}

macro_rules! messages {
    ($($name:ident)*) => {$(
        conversion!(proto::$name => v1::$name, |message| transcode(&message));
        conversion!(v1::$name => proto::$name, |message| transcode(&message));
    )*};
}

messages! {
    AccessBackup Ack BackupPiece BackupRecord BeginRestoreRequest BeginRestoreResponse ClusterEvent ClusterSettings
    Consumer ConsumerSpec CreateMirrorRequest CreateRoleResponse CreateUserResponse Credential DamagedBatch Delivery
    Expectation ExportShardResponse Freshness GetAccessReportResponse GetClusterResponse GetProtectionResponse
    GetRegionStatusRequest GetRegionStatusResponse GetReportResponse GetRequest GetServerInfoResponse
    GetSettingsResponse ImportNatsRequest LinkPolicy ListBackupsResponse ListDeadLettersResponse
    ListLockoutsResponse ListMirrorsResponse ListQuarantinedResponse ListRemotesResponse ListSubjectsResponse
    Message MessagePosition Mirror MoveReplicaResponse NamespaceQuota NamespaceUsage Node PlanResponse Propagation
    ProtectRegionRequest QuarantinedShard ReadQuarantinedResponse RecordFailoverRequest RegionPolicy
    RejoinMirrorResponse Remote RestoreShardResponse RestoreUsersResponse RestoredShard Role SetAccessModeResponse
    SettingValues Sharing StartPosition StepDownResponse StoredMessage Stream StreamSource StreamSpec TokenAck
    Truncated UnprotectRegionRequest UpdateRoleRequest UpdateRoleResponse UpdateSettingsRequest UpdateUserRequest
    UpdateUserResponse Upgrade User VerifyDataResponse WhoAmIResponse
}

/// A variant that the other version does not have becomes `Unspecified`.
macro_rules! enums {
    ($($name:ident)*) => {$(
        conversion!(proto::$name => v1::$name, |value| i32::from(value).try_into().unwrap_or_default());
        conversion!(v1::$name => proto::$name, |value| i32::from(value).try_into().unwrap_or_default());
    )*};
}

enums! { AccessMode Consistency RemoteRight UpgradeAction }

// Every later level includes the released one.
conversion!(v1::Durability => proto::Durability, |level| i32::from(level).try_into().unwrap_or(proto::Durability::QuorumSynced));

/// Converts a oneof by way of the message that contains it.
macro_rules! oneof {
    ($message:ident.$field:ident: $module:ident::$name:ident) => {
        conversion!(proto::$module::$name => v1::$module::$name, |value| {
            let message: v1::$message = proto::$message { $field: Some(value), ..Default::default() }.convert();
            message.$field.expect("the protocol has every released variant")
        });
    };
}

oneof!(GetRequest.by: get_request::By);
oneof!(ImportNatsRequest.content: import_nats_request::Content);

/// Implements a released `From` with the corresponding one for the current messages.
macro_rules! from {
    ($($from:ty => $to:ty, via $current:ty;)*) => {$(
        impl From<$from> for $to {
            fn from(value: $from) -> Self {
                <$current>::from(value).convert()
            }
        }
    )*};
}

from! {
    &ApiKey => proto::Credential, via v1::Credential;
    Expect => proto::Expectation, via v1::Expectation;
    Expectations => Option<proto::Expectation>, via Option<v1::Expectation>;
    Message => proto::Message, via v1::Message;
    Start => proto::StartPosition, via v1::StartPosition;
}

impl From<proto::Message> for Message {
    fn from(message: proto::Message) -> Self {
        transcode::<v1::Message>(&message).into()
    }
}

impl From<proto::StoredMessage> for StoredMessage {
    fn from(message: proto::StoredMessage) -> Self {
        transcode::<v1::StoredMessage>(&message).into()
    }
}

/// Converts between the equivalent selectors of `Get` and `GetMany`.
macro_rules! get_by {
    ($($kind:ident)*) => {
        impl From<proto::get_request::By> for proto::GetBy {
            fn from(by: proto::get_request::By) -> Self {
                let by = match by {
                    $(proto::get_request::By::$kind(by) => proto::get_by::By::$kind(by),)*
                };
                Self { by: Some(by) }
            }
        }

        impl From<proto::get_by::By> for proto::get_request::By {
            fn from(by: proto::get_by::By) -> Self {
                match by {
                    $(proto::get_by::By::$kind(by) => Self::$kind(by),)*
                }
            }
        }
    };
}
get_by!(Sequence LastBySubject FirstAtTime NextBySubject);

/// Converts between a released message and the model's type of the same name.
macro_rules! model {
    ($($name:ident: $error:ident),*) => {$(
        impl TryFrom<&proto::$name> for partition::$name {
            type Error = partition::$error;

            fn try_from(message: &proto::$name) -> Result<Self, Self::Error> {
                Self::try_from(&transcode::<v1::$name>(message))
            }
        }

        impl From<&partition::$name> for proto::$name {
            fn from(model: &partition::$name) -> Self {
                transcode(&v1::$name::from(model))
            }
        }
    )*};
}
model!(Partitioning: PartitionError, ShardMap: ShardMapError);

impl fmt::Display for proto::StreamSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        transcode::<v1::StreamSource>(self).fmt(f)
    }
}

impl proto::RemoteRight {
    /// See [`v1::RemoteRight::word`].
    pub fn word(self) -> String {
        v1::RemoteRight::word(self.convert())
    }

    /// See [`v1::RemoteRight::of_word`].
    pub fn of_word(word: &str) -> Option<Self> {
        v1::RemoteRight::of_word(word)
            .convert()
            .filter(|right| *right != Self::Unspecified)
    }
}

impl proto::TokenAck {
    /// See [`v1::TokenAck::new`].
    #[must_use]
    pub fn new(token: impl Into<String>, kind: proto::AckKind) -> Self {
        Self {
            token: token.into(),
            kind: kind.into(),
            ..Self::default()
        }
    }

    /// See [`v1::TokenAck::with_delay`].
    #[must_use]
    pub fn with_delay(self, delay: Duration) -> Self {
        Self {
            delay_us: micros(delay),
            ..self
        }
    }
}
