//! Durable storage for Raft logs and applied state. This is the only module that uses RocksDB.
//!
//! Each node has two databases. `log/` holds the Raft entries and votes of all groups, and every write to it is
//! fsynced. `state/` holds the result of applying those entries. It has no write-ahead log of its own: after a crash,
//! the Raft log is replayed. Both can point to large values in the files of `payload/`. [`Store`] opens all of them and
//! hands out [`LogDb`] and [`StateDb`].
//!
//! The module `datadir` lists the files of a data directory. `docs/internals/design.md` gives an overview of storage
//! and of the response to corruption.

mod background;
mod blobs;
mod damage;
mod datadir;
mod engine;
mod error;
mod fault;
mod format;
pub mod keys;
mod log;
pub mod metric_names;
mod options;
mod payload;
mod reclaim;
mod shared;
mod snapshot;
mod space;
mod state;
mod store;

use mainstem_core::{base, machine, wire};
use mainstem_protocol::model;

pub use damage::BatchId;
pub use damage::copies::BatchCopy;
pub use damage::scrub::Scrubbed;
pub use datadir::clock_file::{ClockFile, last_time_us};
pub use datadir::clock_past::{load_past, store_past};
pub use datadir::cluster_file::{ClusterHints, HintsError, PeerHint, SeenStore};
pub use datadir::founding_vote::FoundingVote;
pub use datadir::identity::{IDENTITY_FILE, Identity, STARTS_MAX};
pub use datadir::rebuild::{Rebuild, record_damage, recorded_damage};
pub use datadir::removed_nodes::RemovedNodes;
pub use datadir::secrets::Secret;
pub use datadir::upgrade_hold::UpgradeHold;
pub use error::{Area, OpenError, Poison, StorageError};
pub use log::bodies::EntryBytes;
pub use log::queue::Done;
pub use log::scrub::LogScrub;
pub use log::{LogDb, LogMeta};
pub use options::StoreOptions;
pub use payload::SyncedBody;
pub use shared::DamageReport;
pub use snapshot::compare::Comparison;
pub use snapshot::export::{Exported, ExportedShards, GroupView};
pub use snapshot::pieces::{Digest, ExportPosition, ExportRange, PIECE_BYTES, Piece, merge_ranges};
pub use snapshot::stage::{Finish, Received, StageError, StagedGroup, Staging};
pub use space::{Space, held_and_free};
pub use state::StateDb;
pub use state::apply_view::ApplyView;
pub use state::batch::StateBatch;
pub use state::floors::Floors;
pub use state::lookups::{Lookups, StoredRecord};
pub use state::next_match::NextMatch;
pub use state::read::BatchScan;
pub use state::select::Selected;
pub use state::shard_snapshot::{ShardSnapshot, StoredShard};
pub use store::{FIRST_NODE, Store};
