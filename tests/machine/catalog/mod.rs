//! DESCRIBE THIS MODULE.

pub(super) mod membership;
pub(super) mod node_removal;
pub(super) mod pools;
pub(super) mod rescue;
pub(super) mod reuse;
pub(super) mod streams;
