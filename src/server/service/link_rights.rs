//! The rights that a linked cluster needs for each operation, through any protocol. The user's grants apply as well.

use mainstem_protocol::kv::BucketName;

use crate::base::reason;
use crate::model::subject::validate_subject;
use crate::wire::internal as pb;
use crate::wire::v1::RemoteRight;
use crate::{Service, ServiceError};

/// An operation that a linked cluster requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LinkOperation {
    /// Needs the same right on every link.
    Needs(RemoteRight),
    /// Creates, updates or deletes a consumer, or lists its dead letters.
    DeclareConsumer,
    /// Deletes the history of one key, or the chunks of one object, as a published rollup would.
    PurgeKey,
    /// Changes one stream or its consumers.
    Manage,
    /// Opens a session whose requests are checked individually.
    Session,
}

impl LinkOperation {
    /// Classifies a purge of the messages of `stream` that match `filter`.
    pub fn purge(stream: &str, filter: &str) -> Self {
        let is_bucket = BucketName::of_stream(stream).is_some() || stream.starts_with("OBJ_");
        if is_bucket && validate_subject(filter).is_ok() {
            Self::PurgeKey
        } else {
            Self::Manage
        }
    }

    /// Checks that the cluster of `record` allows the cluster `caller` this operation.
    pub fn check(self, record: &pb::ClusterRecord, caller: &str) -> Result<(), ServiceError> {
        let own = &record.cluster_name;
        let Some(remote) = record.remotes.iter().find(|remote| remote.name == caller) else {
            let message = format!(
                "cluster {own:?} has no link to {caller:?}: run `mainstem gateway add {caller}` in that cluster"
            );
            return Err(ServiceError::new(reason::REMOTE_DENIED, message));
        };
        if remote.paused {
            // A pause is temporary, so report an error that clients retry.
            let message = format!("cluster {own:?} has paused its link to {caller:?}");
            return Err(ServiceError::new(reason::CLUSTER_UNREACHABLE, message));
        }
        let has = |right: RemoteRight| remote.rights.contains(&right.into());
        let right = match self {
            Self::Needs(right) => right,
            // A cluster that can become the writer already controls the stream. Sharing users extends that to their grants.
            Self::Manage | Self::DeclareConsumer | Self::PurgeKey
                if has(RemoteRight::TakeOver) && record.sharing(caller).users =>
            {
                return Ok(());
            }
            Self::Manage => RemoteRight::Admin,
            Self::DeclareConsumer | Self::PurgeKey if has(RemoteRight::Admin) || !record.sharing(caller).names => {
                RemoteRight::Admin
            }
            Self::Session if has(RemoteRight::Publish) || has(RemoteRight::Admin) => return Ok(()),
            Self::DeclareConsumer | Self::Session => RemoteRight::Read,
            Self::PurgeKey => RemoteRight::Publish,
        };
        if has(right) || (right == RemoteRight::Read && has(RemoteRight::Mirror)) {
            return Ok(());
        }
        // `--allow` replaces all rights, so the suggested command must include the existing ones.
        let all = remote
            .rights
            .iter()
            .filter_map(|right| RemoteRight::try_from(*right).ok());
        let all: Vec<String> = all.chain([right]).map(RemoteRight::word).collect();
        let alternative = if right == RemoteRight::Admin {
            "connect to that cluster, for example with `--context`. To give the link full control instead, "
        } else {
            ""
        };
        let message = format!(
            "cluster {own:?} does not allow {caller:?} to {}: {alternative}run `mainstem gateway add {caller} --allow {}` in that \
             cluster",
            action_of(right),
            all.join(",")
        );
        Err(ServiceError::new(reason::REMOTE_DENIED, message))
    }
}

impl From<RemoteRight> for LinkOperation {
    fn from(right: RemoteRight) -> Self {
        Self::Needs(right)
    }
}

fn action_of(right: RemoteRight) -> &'static str {
    match right {
        RemoteRight::Read => "read",
        RemoteRight::Publish => "publish",
        RemoteRight::Admin | RemoteRight::Unspecified => "admin",
        RemoteRight::Mirror => "mirror",
        RemoteRight::TakeOver => "take over",
        RemoteRight::Messages => "exchange NATS messages",
    }
}

impl Service {
    /// Checks that this cluster allows the cluster `caller` an operation.
    pub fn check_link(&self, caller: &str, operation: LinkOperation) -> Result<(), ServiceError> {
        operation.check(&self.broker.view().cluster().unwrap_or_default(), caller)
    }
}
