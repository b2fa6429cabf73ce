//! Decides whether a stream of a linked cluster has a copy in this cluster, and whether a region policy may create one.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::view::StreamView;
use crate::wire::internal as pb;

/// The ID of each stream that a linked cluster writes, by namespace and name. The IDs are empty if that cluster runs an
/// earlier release.
pub type StreamIds = BTreeMap<(String, String), String>;

/// The streams of a linked cluster, as far as this node knows.
#[derive(Debug, Clone, Default)]
pub struct RemoteStreams {
    pub streams: Arc<StreamIds>,
    /// When the list was last confirmed. `None` if no list has been received.
    pub listed_us: Option<u64>,
    /// Why the latest request for the list failed.
    pub problem: Option<String>,
}

/// The relation between a stream of a linked cluster and the local stream with the same name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Coverage {
    /// The local stream is a copy of the same stream, in any role.
    Copied,
    /// There is no local stream, and a policy may create the mirror.
    Missing,
    /// An operator has removed the mirror.
    Removed,
    /// An operator has made the mirror an independent stream.
    Detached,
    /// The local stream is unrelated.
    NameTaken,
    /// The local stream mirrors an earlier stream with the same name.
    Replaced,
}

impl Coverage {
    /// `id` is the stream's ID in `cluster`, or empty if it is unknown.
    pub fn of(local: Option<&StreamView>, cluster: &str, id: &str, policy: Option<&pb::RegionPolicyRecord>) -> Self {
        let Some(local) = local else {
            let is_removed = policy.is_some_and(|policy| policy.removed_mirrors.iter().any(|removed| removed == id));
            return if is_removed { Self::Removed } else { Self::Missing };
        };
        let is_same = if id.is_empty() {
            local.copy.is_some()
        } else {
            local.id.to_string() == id
        };
        match &local.copy {
            Some(copy) if is_same && copy.detached => Self::Detached,
            Some(copy) if !is_same && copy.role() == pb::CopyRole::Mirror && copy.cluster == cluster => Self::Replaced,
            Some(_) | None if is_same => Self::Copied,
            Some(_) | None => Self::NameTaken,
        }
    }

    /// Returns true if the stream cannot be mirrored, and no operator has chosen that.
    pub fn is_conflict(self) -> bool {
        matches!(self, Self::NameTaken | Self::Replaced)
    }

    /// Returns why no policy can mirror the stream, if that is the case.
    pub fn obstacle(self) -> Option<&'static str> {
        match self {
            Self::Copied | Self::Missing => None,
            Self::Removed => Some("its mirror was removed; `mainstem mirror create` creates it again"),
            Self::Detached => Some("its mirror was detached; remove that stream with --now to mirror it again"),
            Self::NameTaken => Some("another stream in this cluster has the same name"),
            Self::Replaced => Some("the local mirror is a copy of an earlier stream with this name; remove the mirror"),
        }
    }
}
