//! Storage: the only module that uses RocksDB. Each node has two databases, `log/` and `state/`: everything is written
//! to both, and synced once, in the log.
//!
//! | file | what |
//! |------|------|
//! | `store.rs`, `create.rs` | opening, checking, closing and creating a data directory |
//! | `fault.rs` | whether an error means that data is damaged |
//! | `lock.rs`, `identity.rs` | one process per directory; the identity and format of the store |
//! | `rebuild.rs` | records of damage, and a store that starts over |
//! | `engine.rs` | every RocksDB option and why |
//! | `keys.rs`, `record.rs`, `envelope.rs`, `offsets.rs` | the disk format |
//! | `queue.rs`, `committer.rs` | the one writer of log/: many groups, one sync |
//! | `witness.rs`, `wal_check.rs`, `log_open.rs` | detecting a log that has lost writes |
//! | `manifest_check.rs` | a damaged manifest that RocksDB would read for ever |
//! | `log.rs` | Raft entries, votes, purge markers |
//! | `state_open.rs`, `state.rs`, `state_batch.rs`, `state_read.rs` | applied state: opening, writing, flushing, reading |
//! | `state_get.rs` | single messages |
//! | `state_match.rs`, `state_select.rs` | reading with filters: where the next match is, and only the records that match |
//! | `state_export.rs`, `state_pieces.rs` | the state of one group, for another node |
//! | `state_stage.rs`, `staged_file.rs`, `state_compare.rs`, `state_install.rs` | the same from another node: receiving
//! it, finding what need not be transferred, the switch |
//! | `floors.rs`, `reclaim.rs` | trims, and the release of their space |
//! | `upkeep.rs`, `space.rs` | background threads, free space |
//!
//! A data directory: `LOCK`, `FORMAT`, `IDENTITY`, `witness`, `clock`, `cluster`, `log/`, `state/`, `incoming/` for
//! snapshots that are being received, and `aside/` for bytes that were cut off or set aside and are kept for
//! inspection; `DAMAGED` if damage was found, `RENEWAL` and `damaged-*/` if the node started over because of it.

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
pub use rebuild::{Rebuild, note_damage, noted_damage};
pub use shared::DamageNote;
pub use space::{Space, held_and_free};
pub use state::StateDb;
pub use state_apply::ApplyView;
pub use state_batch::StateBatch;
pub use state_compare::Compared;
pub use state_export::{Exported, ExportedShards, GroupView};
pub use state_get::Lookups;
pub use state_match::NextMatch;
pub use state_pieces::{Digest, ExportPosition, PIECE_BYTES, Piece, Stretch, united};
pub use state_read::BatchScan;
pub use state_select::Selected;
pub use state_stage::{Finish, Received, StageError, StagedGroup, Staging};
pub use store::{FIRST_NODE, Store};
