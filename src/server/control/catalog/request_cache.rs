//! Looks up the responses that the catalog caches by request id.
//!
//! A retried request can fail validation because its first attempt already took effect. The catalog stores a change and
//! its response atomically, so the cached response is available whenever the change is visible.

use super::Catalog;
use crate::AdminError;
use crate::machine::MetaOutcome;
use crate::machine::meta::{remembered, remembered_outcome};
use crate::machine::port::MetaKind;
use crate::wire::internal as pb;

fn unreadable(error: impl std::fmt::Display) -> AdminError {
    AdminError::NotReady(format!("cannot read the cached response to the request: {error}"))
}

impl Catalog {
    /// Returns the current time on the clock by which the catalog expires cached responses, in microseconds.
    pub fn request_cache_window_us(&self) -> u64 {
        self.local.clock.dedup_now_us(crate::model::limits::REQUEST_MEMORY_US)
    }

    /// Returns the cached response to an earlier update of this stream with the same request id.
    pub fn cached_update_outcome(
        &self,
        request_id: &str,
        namespace: &str,
        name: &str,
    ) -> Result<Option<MetaOutcome>, AdminError> {
        let Some(record) = self.request_record(request_id)? else {
            return Ok(None);
        };
        let update = pb::UpdateStream {
            namespace: namespace.to_owned(),
            name: name.to_owned(),
            ..pb::UpdateStream::default()
        };
        let op = pb::meta_command::Op::UpdateStream(update);
        remembered(&record, &op, self.request_cache_window_us()).map_err(unreadable)
    }

    /// Returns the cached response for this request id, regardless of the operation.
    pub fn cached_outcome(&self, request_id: &str) -> Result<Option<MetaOutcome>, AdminError> {
        match self.request_record(request_id)? {
            Some(record) => remembered_outcome(&record, self.request_cache_window_us()).map_err(unreadable),
            None => Ok(None),
        }
    }

    fn request_record(&self, request_id: &str) -> Result<Option<impl std::ops::Deref<Target = [u8]>>, AdminError> {
        if request_id.is_empty() {
            return Ok(None);
        }
        let stored = self
            .local
            .groups
            .state()
            .meta_record(MetaKind::Request, request_id.as_bytes());
        stored.map_err(unreadable)
    }
}
