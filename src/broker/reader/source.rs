//! The replica that a reader reads from.

use std::sync::Arc;

use tokio::sync::watch;

use crate::broker::ShardSource;
use crate::broker::remote::RemoteShard;
use crate::model::ShardId;
use crate::raft::{Groups, Positions, ShardHandle};

pub(super) enum Source {
    /// The local replica.
    Here {
        shared: Arc<ShardHandle>,
        groups: Arc<Groups>,
    },
    /// A replica on another node.
    There(Arc<RemoteShard>),
}

impl Source {
    pub fn of(source: ShardSource, groups: &Arc<Groups>) -> (Self, watch::Receiver<Positions>) {
        match source {
            ShardSource::Here { shared, .. } => {
                let (positions, groups) = (shared.watch(), groups.clone());
                (Source::Here { shared, groups }, positions)
            }
            ShardSource::There(remote) => {
                let positions = remote.watch();
                (Source::There(remote), positions)
            }
        }
    }

    pub fn shard(&self) -> ShardId {
        match self {
            Source::Here { shared, .. } => shared.shard,
            Source::There(remote) => remote.shard,
        }
    }
}
