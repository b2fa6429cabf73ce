//! The answers that the catalog remembers. A request that is sent again may be refused by the checks before its proposal,
//! because of its own effect. The state holds an effect together with its answer, so the answer is there by then.

use super::{AdminError, Control};
use crate::machine::MetaOutcome;
use crate::machine::meta::{remembered, remembered_outcome};
use crate::machine::port::MetaKind;
use crate::wire::internal as pb;

fn unreadable(error: impl std::fmt::Display) -> AdminError {
    AdminError::NotReady(format!("the answer to the request: {error}"))
}

impl Control {
    /// The time by which answers are forgotten.
    pub(super) fn answers_window_us(&self) -> u64 {
        self.clock.window_of_us(crate::model::limits::REQUEST_MEMORY_US)
    }

    /// The answer to an earlier update of this stream with the same request id.
    pub(super) fn answered(
        &self,
        request_id: &str,
        namespace: &str,
        name: &str,
    ) -> Result<Option<MetaOutcome>, AdminError> {
        let Some(record) = self.record_of(request_id)? else {
            return Ok(None);
        };
        let update = pb::UpdateStream {
            namespace: namespace.to_owned(),
            name: name.to_owned(),
            ..pb::UpdateStream::default()
        };
        let op = pb::meta_command::Op::UpdateStream(update);
        remembered(&record, &op, self.answers_window_us()).map_err(unreadable)
    }

    /// The answer to the earlier request with this id, whatever that asked for.
    pub(super) fn earlier_outcome(&self, request_id: &str) -> Result<Option<MetaOutcome>, AdminError> {
        match self.record_of(request_id)? {
            Some(record) => remembered_outcome(&record, self.answers_window_us()).map_err(unreadable),
            None => Ok(None),
        }
    }

    fn record_of(&self, request_id: &str) -> Result<Option<impl std::ops::Deref<Target = [u8]>>, AdminError> {
        if request_id.is_empty() {
            return Ok(None);
        }
        let stored = self
            .groups
            .state()
            .meta_record(MetaKind::Request, request_id.as_bytes());
        stored.map_err(unreadable)
    }
}
