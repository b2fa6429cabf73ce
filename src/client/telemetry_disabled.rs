//! Replaces `telemetry.rs` without the feature `opentelemetry`. No client is traced then, so nothing here is called.

use crate::{Message, StoredMessage};

#[derive(Debug)]
pub(crate) struct Span;

impl Span {
    pub(crate) fn send(_stream: &str, _message: &mut Message, _bytes_max: usize) -> Self {
        Span
    }

    pub(crate) fn process(_stream: &str, _consumer: &str, _message: &StoredMessage) -> Self {
        Span
    }

    pub(crate) fn scope<F: Future>(&self, work: F) -> F {
        work
    }

    pub(crate) fn fail(&self, _error_type: &str, _description: &str) {}
}
