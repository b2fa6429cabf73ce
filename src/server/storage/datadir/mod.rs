//! The data directory: creating and locking it, the small files beside the two databases, and rebuilding it after
//! corruption.
//!
//! | Path | Contents |
//! |---|---|
//! | `LOCK` | Locked by the running process. |
//! | `FORMAT` | The version of the data format. |
//! | `IDENTITY` | The store, cluster and node IDs, the incarnation, and a random number for each recent start. |
//! | `log/`, `state/` | The two databases. |
//! | `payload/` | The bodies of large log entries. Created on first use. |
//! | `witness` | The last fsynced write to `log/`. It is outside `log/`, so that one fault cannot damage both. |
//! | `cluster` | The ID of the node's catalog replica, and the last known addresses and store IDs of its peers. |
//! | `removed-nodes` | The nodes that a recovery has fenced, or this node once it has learned of its removal. |
//! | `clock`, `clock-past` | When the node last ran, and the ranges of timestamps that are too early. |
//! | `founding-vote`, `upgrade-hold` | Decisions that cannot be stored in the catalog. |
//! | `token` | The cluster token, if the node has generated it. |
//! | `incoming/` | Snapshots that are being received or installed. |
//! | `parity/` | Parity of the databases and of the small files. |
//! | `aside/` | Truncated file tails and replaced pages, kept for inspection. |
//! | `DAMAGED` | A description of corruption that was found at run time. |
//! | `RENEWAL`, `damaged-TIME/` | The state of a rebuild in progress, and the data from before the rebuild. |

pub(super) mod clock_file;
pub(super) mod clock_past;
pub(super) mod cluster_file;
pub(super) mod create;
pub(super) mod founding_vote;
pub(super) mod identity;
pub(super) mod lock;
pub(super) mod manifest_check;
pub(super) mod modes;
pub(super) mod rebuild;
pub(super) mod removed_nodes;
pub(super) mod secrets;
pub(super) mod upgrade_hold;
