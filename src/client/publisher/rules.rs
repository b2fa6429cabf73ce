//! A cached copy of the stream's subjects and size limits, taken when the publisher opened.
//!
//! The copy may be out of date, so the client never rejects a message because of it. A message that violates the cached
//! settings is sent in a batch of its own, and the server decides whether to store it.

use std::sync::atomic::{AtomicBool, Ordering};

use super::queue::Sizes;
use crate::model::FilterSet;
use crate::model::batch::{RecordFields, content_bytes};
use crate::model::limits::DUPLICATE_IDS_DEFAULT;
use crate::wire::v1;

#[derive(Debug)]
pub(super) struct Rules {
    subjects: FilterSet,
    message_bytes_max: u64,
    /// Whether the stream has accepted a message that violates the cached settings.
    is_outdated: AtomicBool,
}

impl Rules {
    pub(super) fn new(spec: Option<&v1::StreamSpec>) -> Self {
        let subjects = spec.map(|spec| spec.subjects.as_slice()).unwrap_or_default();
        Rules {
            // If a newer server uses filter syntax that this client cannot parse, accept every subject.
            subjects: match subjects {
                [] => FilterSet::all(),
                subjects => FilterSet::parse(subjects).unwrap_or_else(|_| FilterSet::all()),
            },
            message_bytes_max: message_bytes_max(spec),
            is_outdated: AtomicBool::new(false),
        }
    }

    /// Returns whether the stream is expected to accept this message.
    pub(super) fn fits(&self, fields: &RecordFields<'_>) -> bool {
        let fits = self.subjects.matches(fields.subject) && content_bytes(fields) as u64 <= self.message_bytes_max;
        fits || self.is_outdated.load(Ordering::Relaxed)
    }

    /// Disables the cached settings, because the stream's settings have changed.
    pub(super) fn invalidate(&self) {
        self.is_outdated.store(true, Ordering::Relaxed);
    }
}

/// Returns the stream's own limit on the size of a message, or `u64::MAX` if it has none.
pub(super) fn message_bytes_max(spec: Option<&v1::StreamSpec>) -> u64 {
    let limits = spec.and_then(|spec| spec.limits).unwrap_or_default();
    let message_bytes = limits.max_message_bytes.map_or(u64::MAX, u64::from);
    message_bytes.min(limits.max_bytes.unwrap_or(u64::MAX))
}

impl Sizes {
    /// Caps the batch limits at the amount that the stream can accept in one batch.
    pub(super) fn capped_by(mut self, spec: Option<&v1::StreamSpec>) -> Self {
        let Some(spec) = spec else { return self };
        if let Some(limits) = spec.limits.filter(|l| l.discard() == v1::DiscardPolicy::New) {
            let messages = u32::try_from(limits.max_messages.unwrap_or(u64::MAX)).unwrap_or(u32::MAX);
            self.batch_messages = self.batch_messages.min(messages.max(1));
            let bytes = usize::try_from(limits.max_bytes.unwrap_or(u64::MAX)).unwrap_or(usize::MAX);
            self.batch_bytes = self.batch_bytes.min(bytes);
        }
        if spec.duplicate_window_us != Some(0) {
            self.batch_ids = spec.duplicate_ids_max.unwrap_or(DUPLICATE_IDS_DEFAULT).max(1);
        }
        self
    }
}
