//! Durable storage for Raft logs and applied state. This is the only module that uses RocksDB.
//!
//! Each node has two databases. `log/` holds the Raft entries and votes of all groups, and every write to it is
//! fsynced. `state/` holds the result of applying those entries. It has no write-ahead log of its own: after a crash,
//! the Raft log is replayed. [`Store`] opens both and hands out [`LogDb`] and [`StateDb`].
//!
//! See `docs/internals/storage.md` for the design and the layout of a data directory.

mod clock_file;
mod clock_past;
mod cluster_file;
mod committer;
mod crc32c;
mod create;
mod engine;
mod envelope;
mod error;
mod fault;
mod floors;
#[cfg(test)]
mod golden;
mod identity;
pub mod keys;
mod lock;
mod log;
mod log_open;
mod manifest_check;
pub mod metric_names;
mod offsets;
mod options;
mod queue;
mod rebuild;
mod reclaim;
mod record;
mod shared;
mod slots;
mod space;
mod staged_file;
mod state;
mod state_apply;
mod state_batch;
mod state_compare;
mod state_export;
mod state_get;
mod state_install;
mod state_match;
mod state_open;
mod state_pieces;
mod state_read;
mod state_select;
mod state_stage;
mod store;
mod upkeep;
mod wal_check;
mod witness;

pub use clock_file::{ClockFile, last_time_us};
pub use clock_past::{load_past, store_past};
pub use cluster_file::{ClusterHints, HintsError, PeerHint, SeenStore};
pub use error::{Area, OpenError, Poison, StorageError};
pub use floors::Floors;
pub use identity::{IDENTITY_FILE, Identity, STARTS_MAX};
pub use log::{LogDb, LogMeta};
pub use options::StoreOptions;
pub use queue::Done;
pub use rebuild::{Rebuild, record_damage, recorded_damage};
pub use shared::DamageReport;
pub use space::{Space, held_and_free};
pub use state::StateDb;
pub use state_apply::ApplyView;
pub use state_batch::StateBatch;
pub use state_compare::Comparison;
pub use state_export::{Exported, ExportedShards, GroupView};
pub use state_get::Lookups;
pub use state_match::NextMatch;
pub use state_pieces::{Digest, ExportPosition, ExportRange, PIECE_BYTES, Piece, merge_ranges};
pub use state_read::BatchScan;
pub use state_select::Selected;
pub use state_stage::{Finish, Received, StageError, StagedGroup, Staging};
pub use store::{FIRST_NODE, Store};
