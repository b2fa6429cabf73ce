//! Finds the messages of a subject through the subject index.

pub(crate) mod cache;
pub(crate) mod history;
pub(crate) mod wildcard;
