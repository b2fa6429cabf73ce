//! The replica that a reader reads from.

use std::sync::Arc;

use tokio::sync::watch;

use crate::ShardSource;
use crate::model::ShardId;
use crate::raft::{Groups, Positions, ShardHandle};
use crate::read::remote::RemoteShard;

pub(super) enum Source {
    /// The local replica.
    Local {
        shared: Arc<ShardHandle>,
        groups: Arc<Groups>,
    },
    /// A replica on another node.
    Remote(Arc<RemoteShard>),
}

impl Source {
    pub fn of(source: ShardSource, groups: &Arc<Groups>) -> (Self, watch::Receiver<Positions>) {
        match source {
            ShardSource::Local { shared, .. } => {
                let (positions, groups) = (shared.watch(), groups.clone());
                (Source::Local { shared, groups }, positions)
            }
            ShardSource::Remote(remote) => {
                let positions = remote.watch();
                (Source::Remote(remote), positions)
            }
        }
    }

    pub fn shard(&self) -> ShardId {
        match self {
            Source::Local { shared, .. } => shared.shard,
            Source::Remote(remote) => remote.shard,
        }
    }
}
