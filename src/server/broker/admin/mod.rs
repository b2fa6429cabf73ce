//! Deletion of messages: purges on request, and expiry in the background.

pub(super) mod expiry;
pub(super) mod purge;
mod schedule_rights;
