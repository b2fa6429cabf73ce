//! JetStream's constraints between stream settings.

use super::{PersistMode, Storage, StreamConfig};
use crate::jetstream::error::{ApiError, ApiResult};
use crate::jetstream::json::{reject_unknown, to_nanos};
use crate::model::limits::DUPLICATE_WINDOW_DEFAULT_US;

impl StreamConfig {
    pub(super) fn check(&self) -> ApiResult<()> {
        reject_unknown(&self.unknown, ApiError::bad_stream)?;
        reject_unknown(&self.consumer_limits.unknown, |text| {
            ApiError::bad_stream(format!("consumer_limits: {text}"))
        })?;
        if self.persist_mode == PersistMode::Async
            && (self.storage == Storage::Memory || self.num_replicas > 1 || self.allow_atomic)
        {
            return Err(ApiError::bad_stream(
                "persist_mode async needs file storage and one replica, and cannot be combined with allow_atomic",
            ));
        }
        if self.pedantic {
            self.check_pedantic()?;
        }
        if self.mirror.is_some() {
            self.check_mirror()?;
        }
        Ok(())
    }

    /// Rejects the settings that would be adjusted.
    fn check_pedantic(&self) -> ApiResult<()> {
        let has_short_age = (1..to_nanos(DUPLICATE_WINDOW_DEFAULT_US)).contains(&self.max_age);
        let adjusted = [
            ("max_msgs", self.max_msgs < -1),
            ("max_msgs_per_subject", self.max_msgs_per_subject < -1),
            ("max_bytes", self.max_bytes < -1),
            ("max_msg_size", self.max_msg_size < -1),
            ("max_consumers", self.max_consumers < -1),
            (
                "duplicate_window",
                self.duplicate_window == 0 && has_short_age && !self.has_origins(),
            ),
            (
                "republish.src",
                self.republish
                    .as_ref()
                    .is_some_and(|republish| republish.src.is_empty()),
            ),
        ];
        if let Some((field, _)) = adjusted.into_iter().find(|(_, is_adjusted)| *is_adjusted) {
            return Err(ApiError::adjusted(field));
        }
        if self.subject_delete_marker_ttl > 0 && !self.allow_msg_ttl {
            return Err(ApiError::bad_stream("subject_delete_marker_ttl needs allow_msg_ttl"));
        }
        if self.allow_msg_schedules && !self.allow_rollup_hdrs {
            return Err(ApiError::bad_stream("allow_msg_schedules needs allow_rollup_hdrs"));
        }
        Ok(())
    }

    fn check_mirror(&self) -> ApiResult<()> {
        let conflicts = [
            ("first_seq", 10143, self.first_seq > 0),
            ("subjects", 10034, !self.subjects.is_empty()),
            ("sources", 10031, !self.sources.is_empty()),
            ("allow_msg_counter", 10173, self.allow_msg_counter),
            ("allow_atomic", 10198, self.allow_atomic),
            ("allow_batched", 10209, self.allow_batched),
            ("allow_msg_schedules", 10186, self.allow_msg_schedules),
        ];
        match conflicts.into_iter().find(|(_, _, is_set)| *is_set) {
            Some((field, code, _)) => Err(ApiError::new(400, code, format!("a mirror cannot have {field}"))),
            None => Ok(()),
        }
    }

    pub(super) fn normalise_republish(&mut self) -> ApiResult<()> {
        let Some(republish) = &mut self.republish else {
            return Ok(());
        };
        let invalid = |text: String| ApiError::bad_stream(format!("republish: {text}"));
        reject_unknown(&republish.unknown, invalid)?;
        if republish.src.is_empty() {
            republish.src.push('>');
        }
        Ok(())
    }
}
