//! The two kinds of consumer behind one interface.

use std::collections::BTreeSet;

use crate::service::{OrderedReader, Puller, ServiceError};
use crate::wire::v1;

pub(super) enum Source {
    Stored(Box<Puller>),
    Ordered(Box<OrderedReader>),
}

/// Calls a method that both kinds have.
macro_rules! either {
    ($source:expr, $($call:tt)*) => {
        match $source {
            Source::Stored(puller) => puller.$($call)*,
            Source::Ordered(reader) => reader.$($call)*,
        }
    };
}

impl Source {
    pub async fn fill(&mut self, messages: u64) -> Result<(), ServiceError> {
        match self {
            Self::Stored(puller) => puller.fill(messages).await,
            Self::Ordered(reader) => reader.fill().await,
        }
    }

    pub async fn finish(&mut self) -> Result<(), ServiceError> {
        match self {
            Self::Stored(puller) => puller.finish().await,
            Self::Ordered(reader) => {
                reader.finish();
                Ok(())
            }
        }
    }

    /// Returns the subjects of the messages that a stored consumer has claimed.
    pub fn claimed_subjects(&self) -> BTreeSet<String> {
        match self {
            Self::Stored(puller) => puller.subjects().map(str::to_owned).collect(),
            Self::Ordered(_) => BTreeSet::new(),
        }
    }

    pub fn is_outdated(&self) -> bool {
        matches!(self, Self::Stored(puller) if puller.is_outdated())
    }

    pub fn peek(&self) -> Option<&v1::Delivery> {
        either!(self, peek())
    }

    pub fn advance(&mut self) {
        either!(self, advance());
    }

    pub fn remaining(&self) -> u64 {
        either!(self, remaining())
    }

    pub fn drop_read_ahead(&mut self) {
        either!(self, drop_read_ahead());
    }

    pub async fn wait(&mut self) -> Result<(), ServiceError> {
        either!(self, wait().await)
    }
}
