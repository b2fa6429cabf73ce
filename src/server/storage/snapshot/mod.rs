//! Snapshots of one group's state.
//!
//! The sender [exports](export) the state in content-defined [chunks](pieces). The receiver [compares](compare) them
//! with its own data, [stages](stage) the missing chunks as table files, and [installs](install) the result atomically.
//!
//! Two exports are never equal as byte streams, so there is no offset from which to resume. With digests, resuming,
//! catching up and repairing a diverged replica are the same operation, even with another sender. The cost is that a
//! comparison reads the whole group on both sides, and takes about 150 bytes of the receiver's memory per chunk.
//!
//! Appends wait during an installation, so it must be much faster than the transfer. Staging the data under temporary
//! keys instead of in files would mean writing it all again.

pub(super) mod compare;
pub(super) mod export;
pub(super) mod install;
pub(super) mod pieces;
pub(super) mod stage;
pub(super) mod staged_file;
