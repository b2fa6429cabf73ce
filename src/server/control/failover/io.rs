//! The inputs and outputs of the failover state machine.

use std::time::Duration;

use super::change::{Announcement, Change};
use crate::wire::internal::hand_over_response::Result as HandOverResult;
use crate::wire::internal::{HandOverRequest, SealedEnds, ShardEnd, StreamCopy};
use crate::wire::v1::StreamSpec;

/// This node's view of the catalog at the time of an event.
#[derive(Clone, Copy)]
pub struct Context<'a> {
    /// The name of this cluster.
    pub cluster: &'a str,
    pub copy: &'a StreamCopy,
    /// The stream revision from which shards enforce the role in `copy`.
    pub copy_revision: u64,
    pub spec: &'a StreamSpec,
    pub is_removed: bool,
    /// A rescue may have rolled back `spec`.
    pub is_rescued: bool,
    /// This node leads the catalog. Only the leader runs promotions and their timeouts.
    pub is_leader: bool,
    /// Returns true if a cluster has the `take-over` right.
    pub may_take_over: &'a dyn Fn(&str) -> bool,
}

/// Identifies a running operation within one machine.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct OperationId(pub(super) u64);

#[derive(Debug, Clone)]
pub enum Event {
    /// This node has become the catalog leader, and has applied all earlier entries.
    Elected,
    /// The stream's catalog record may have changed.
    CatalogChanged,
    /// Another cluster requests a planned promotion. The context must follow a read barrier on the catalog.
    Requested {
        cluster: String,
        request: Box<HandOverRequest>,
    },
    /// Another cluster has announced its state in the periodic exchange.
    Announced(Box<Announcement>),
    /// Another cluster has announced its state to this node at startup, when the catalog may have no quorum.
    AnnouncedAtStartup(Box<Announcement>),
    Completed(OperationId, Outcome),
    /// The driver has dropped the operation, for example because the requesting cluster disconnected.
    Abandoned(OperationId),
}

#[derive(Debug, Clone)]
pub enum Action {
    /// Run the operation, and report [`Event::Completed`] or [`Event::Abandoned`].
    Run(OperationId, Operation),
    /// Respond to the [`Event::Requested`] that started this sequence of operations.
    Respond(Box<HandOverResult>),
    /// Report that a failover was ignored, because this cluster does not grant `cluster` the `take-over` right.
    ReportUnauthorized { cluster: String },
}

/// I/O that the driver performs. Any operation can end with [`Outcome::Failed`].
#[derive(Debug, Clone)]
pub enum Operation {
    Sleep(Duration),
    /// Commits a change to the catalog. After a failure, the change may still be committed.
    Commit(Change),
    /// Sends a promotion request. Yields `Response`, or `Refused` if this cluster is not authorised.
    Send {
        cluster: String,
        request: Box<HandOverRequest>,
    },
    /// Checks that `cluster` allows this cluster to mirror the stream. Yields `Done` or `Refused`.
    Probe {
        cluster: String,
    },
    /// Like `Probe`, for a cluster that requests a planned promotion. Also checks that the stream's standby has not taken
    /// over, if that is another cluster. Fails until the shards agree about the consumers.
    CheckCandidate {
        cluster: String,
    },
    /// Applies the settings that the stream has in `cluster`. Yields `Done` or `Refused`.
    ApplySettings {
        cluster: String,
        spec: Box<StreamSpec>,
        /// The `settings_revision` in `cluster`, if it is known.
        revision: Option<u64>,
        /// The feature level of `cluster`.
        level: u32,
    },
    /// Yields the `Position` of the local shards, without consumer digests.
    ReadPosition,
    /// Waits until every shard has applied `revision`, which stops publishes, and yields their `Position`.
    ReadSealed {
        revision: u64,
        with_consumers: bool,
    },
    /// Stores the sealed writer's owners and declaration. Then waits until the local shards have its messages and
    /// consumers, and yields their `Position` without consumer digests.
    CatchUp(Box<SealedEnds>),
    /// Checks that the local consumers retain every message that those in `cluster` need. Yields `Done` or `Refused`.
    CheckRetention {
        cluster: String,
        consumers_follow: bool,
    },
}

#[derive(Debug, Clone)]
pub enum Outcome {
    Done,
    /// The operation failed or timed out, and can be retried.
    Failed,
    /// The operation cannot succeed, for the given reason.
    Refused(String),
    Position(Position),
    Response(Box<HandOverResult>),
}

/// The committed state of each shard of a copy.
#[derive(Debug, Clone, Default)]
pub struct Position {
    pub ends: Vec<ShardEnd>,
    pub consumer_digests: Vec<u64>,
}
