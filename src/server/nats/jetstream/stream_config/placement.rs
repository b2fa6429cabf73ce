//! Maps JetStream's placement tags to zones and node tags.

use serde::{Deserialize, Serialize};

use crate::jetstream::error::{ApiError, ApiResult};
use crate::jetstream::json::{Unknown, is_default, reject_unknown};
use crate::wire::v1;

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Placement {
    #[serde(skip_serializing_if = "is_default")]
    pub cluster: String,
    #[serde(skip_serializing_if = "is_default")]
    tags: Vec<String>,
    #[serde(flatten)]
    unknown: Unknown,
}

impl Placement {
    /// `zone:NAME` and `az:NAME` select a zone, and `KEY:VALUE` selects a node tag. `KEY` is short for `KEY:true`.
    pub(super) fn to_native(&self) -> ApiResult<Option<v1::Placement>> {
        reject_unknown(&self.unknown, |text| ApiError::bad_stream(format!("placement: {text}")))?;
        let mut native = v1::Placement::default();
        for tag in &self.tags {
            let (key, value) = tag.split_once([':', '=']).unwrap_or((tag.as_str(), "true"));
            let previous = if matches!(key, "zone" | "az") {
                std::mem::replace(&mut native.zones, vec![value.to_owned()]).pop()
            } else {
                native.tags.insert(key.to_owned(), value.to_owned())
            };
            if previous.is_some_and(|previous| previous != value) {
                return Err(ApiError::new(
                    400,
                    10005,
                    format!("placement: no node has two values for {key:?}"),
                ));
            }
        }
        Ok((!self.tags.is_empty()).then_some(native))
    }
}
