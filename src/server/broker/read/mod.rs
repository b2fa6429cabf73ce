//! The read path: replica selection, read barriers, sequential readers and point reads.

pub(crate) mod confirmed;
pub mod get;
mod last_n;
pub mod lookup;
pub mod reader;
pub(super) mod remote;
mod replicas;
pub mod subjects;

pub use replicas::Replicas;
mod last_values;
mod timestamps;
