//! DESCRIBE THIS MODULE.

pub mod get;
pub(super) mod last_n;
pub mod lookup;
pub mod reader;
pub(super) mod remote;
pub mod subjects;
