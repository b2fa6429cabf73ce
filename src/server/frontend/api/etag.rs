//! The ETag of a key. It includes the bucket's generation, because a revision alone can repeat.

use std::fmt;

use http::HeaderMap;

use super::ApiError;
use crate::grpc::GENERATION_HEADER;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct ETag {
    generation: u64,
    pub revision: u64,
}

impl ETag {
    pub fn from_response(metadata: &HeaderMap, revision: u64) -> Result<Self, ApiError> {
        let generation = metadata
            .get(GENERATION_HEADER)
            .and_then(|value| value.to_str().ok()?.parse().ok());
        let generation = generation.ok_or_else(|| ApiError::internal("the response has no bucket generation"))?;
        Ok(Self { generation, revision })
    }

    /// Shells drop the quotes of an ETag and compressing proxies mark it as weak, so both forms are accepted.
    pub fn parse(text: &str) -> Option<Self> {
        let (generation, revision) = text.trim().trim_start_matches("W/").trim_matches('"').split_once('-')?;
        Some(Self {
            generation: u64::from_str_radix(generation, 16).ok()?,
            revision: revision.parse().ok().filter(|revision| *revision > 0)?,
        })
    }

    /// Makes the write with this metadata conditional on the bucket's generation.
    pub fn require_generation(self, metadata: &mut HeaderMap) {
        metadata.insert(GENERATION_HEADER, self.generation.into());
    }
}

impl fmt::Display for ETag {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "\"{:016x}-{}\"", self.generation, self.revision)
    }
}
