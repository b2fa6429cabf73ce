//! Remembers the topics that each subscription pattern matches, so that a heartbeat does not visit every stream.

use std::collections::HashMap;
use std::sync::Arc;

use crate::error::{Code, Error, Result};
use crate::model::Revision;
use crate::service::{RequestContext, Service, StreamView};
use crate::wire::kafka::topic_name;

const PATTERNS_MAX: usize = 1_024;
const COMPILED_BYTES_MAX: usize = 128 << 10;

type Topics = Arc<[Arc<StreamView>]>;

/// The matches by namespace and pattern, with the revision of the catalog that they reflect.
#[derive(Default)]
pub struct Patterns(parking_lot::Mutex<HashMap<(String, String), (Revision, Topics)>>);

impl Patterns {
    /// Returns the active topics that match `pattern`, whatever the caller's rights are.
    pub fn topics(&self, service: &Service, namespace: &str, pattern: &str) -> Result<Topics> {
        let key = (namespace.to_owned(), pattern.to_owned());
        // The revision is read first, so the topics are at least as recent.
        let revision = service.catalog_revision();
        if let Some((_, topics)) = self.0.lock().get(&key).filter(|(known, _)| *known == revision) {
            return Ok(topics.clone());
        }
        let compiled = regex_lite::RegexBuilder::new(&format!("^(?:{pattern})$"))
            .size_limit(COMPILED_BYTES_MAX)
            .build();
        let compiled = compiled.map_err(|error| Error::new(Code::InvalidRegularExpression, error.to_string()))?;
        let all = service.active_streams(&RequestContext::system(), namespace).into_iter();
        let topics = Topics::from_iter(all.filter(|stream| compiled.is_match(topic_name(&stream.spec))));
        let mut known = self.0.lock();
        known.retain(|_, (at, _)| *at >= revision);
        if known.len() < PATTERNS_MAX {
            known.insert(key, (revision, topics.clone()));
        }
        Ok(topics)
    }
}
