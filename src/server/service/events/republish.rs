//! A stream's `republish` setting: its validation, the rights that it needs, and the messages that it selects.
//!
//! A restore and `mirror create` check the caller's rights too. A mirror accepts later settings from its writer
//! unchecked.

use std::collections::HashMap;
use std::fmt::Display;
use std::sync::{Arc, Weak};

use mainstem_protocol::wire::successor::is_unfinished;
use parking_lot::RwLock;

use super::record_dropped;
use crate::base::reason;
use crate::broker::error::ReadError;
use crate::broker::namespace_or_default;
use crate::broker::read::reader::Delivery;
use crate::control::view::{View, destination_filter};
use crate::machine::port::ShardView;
use crate::machine::shard::last_of_subject_now;
use crate::model::schedule::SCHEDULE;
use crate::model::subject::texts_overlap;
use crate::model::transform::Transform;
use crate::model::{OF_SOURCE, Sequence, StoredBatch, StreamId};
use crate::raft::ShardChange;
use crate::read::message_of;
use crate::wire::jetstream;
use crate::wire::v1::{self, Action};
use crate::{Permission, RequestContext, ServiceError, StreamHandler, StreamView, Subjects};

/// The prefixes of the subjects that have a meaning for the server.
const RESERVED_PREFIXES: [&str; 3] = ["$JS.", "$SYS.", "_GR_."];

#[derive(Debug, PartialEq)]
pub struct Republish {
    source: String,
    /// A filter that matches every subject that the transform can produce.
    destination: String,
    transform: Transform,
    pub headers_only: bool,
}

/// A stored message, and the subject on which it is republished.
pub struct Republished {
    pub subject: String,
    pub stored: v1::StoredMessage,
    /// The sequence of the previous message with the same stored subject, or 0.
    pub last_sequence: u64,
}

fn invalid(problem: impl Display) -> ServiceError {
    ServiceError::new(reason::BAD_SPEC, format!("republish: {problem}"))
}

fn is_reserved(subject: &str) -> bool {
    RESERVED_PREFIXES.iter().any(|prefix| subject.starts_with(prefix))
}

fn messages_of(shard: u32, batch: &StoredBatch) -> Result<Vec<v1::StoredMessage>, ReadError> {
    let delivery = Delivery {
        base: batch.base,
        append_time: batch.append_time,
        term: batch.term,
        batch: batch.batch.clone(),
        absent: batch.rejected.clone(),
        offsets: Vec::new(),
        skip_below: None,
        messages: batch.stored_count(),
    };
    let records = delivery.records()?.into_iter();
    Ok(records
        .map(|(sequence, record)| message_of(shard, sequence, batch.append_time, record))
        .collect())
}

impl Republish {
    /// Validates a stream's setting.
    pub fn of(spec: &v1::StreamSpec) -> Result<Option<Self>, ServiceError> {
        let Some(setting) = jetstream::republish(spec).map_err(|error| invalid(error.problem))? else {
            return Ok(None);
        };
        let source = if setting.source.is_empty() {
            ">".to_owned()
        } else {
            setting.source
        };
        let destination = destination_filter(&setting.destination);
        if destination.is_empty() || is_reserved(&destination) {
            return Err(invalid(format!("the destination {destination:?} is empty or reserved")));
        }
        let transform = Transform::with_functions(&source, &setting.destination).map_err(invalid)?;
        if let Some(own) = spec.subjects.iter().find(|own| texts_overlap(own, &destination)) {
            return Err(invalid(format!(
                "the destination forms a cycle with the stream's subject {own:?}"
            )));
        }
        Ok(Some(Self {
            source,
            destination,
            transform,
            headers_only: setting.headers_only,
        }))
    }

    /// Returns the messages of a log entry that are republished. `state` must not contain the entry yet.
    pub(super) fn select(
        &self,
        stream: &StreamView,
        state: &dyn ShardView,
        change: &ShardChange<'_>,
    ) -> Vec<Republished> {
        let place = (change.before.shard, change.before.positions().floor);
        let decode = |batch: &StoredBatch| {
            messages_of(change.after.config().shard_index, batch)
                .inspect_err(|error| record_dropped(stream, batch.stored_count(), error))
                .unwrap_or_default()
        };
        let (mut selected, mut newest) = (Vec::new(), HashMap::new());
        // In a NATS mirror, a batch without a source position is a placeholder for skipped sequences.
        let has_messages = |batch: &&StoredBatch| batch.producer.is_some() || !stream.is_jetstream_mirror();
        // A successor's predecessor has republished the copies. Other batches show that the successor is already live.
        let is_copy = |batch: &StoredBatch| batch.producer.is_some_and(|number| number.epoch == OF_SOURCE);
        let is_new = |batch: &&StoredBatch| !(is_copy(batch) && is_unfinished(&stream.spec));
        for stored in change
            .batches
            .iter()
            .filter(has_messages)
            .filter(is_new)
            .flat_map(decode)
        {
            let Some(message) = &stored.message else { continue };
            let Some(subject) = self.subject_for(stream, message) else {
                continue;
            };
            let last = match newest.insert(message.subject.clone(), stored.sequence) {
                Some(last) => Ok(last),
                None => last_of_subject_now(state, place, &message.subject).map(|last| last.map_or(0, Sequence::get)),
            };
            match last {
                Ok(last_sequence) => selected.push(Republished {
                    subject,
                    stored,
                    last_sequence,
                }),
                Err(error) => record_dropped(stream, 1, error),
            }
        }
        selected
    }

    fn subject_for(&self, stream: &StreamView, message: &v1::Message) -> Option<String> {
        // A scheduled message is republished when it becomes due.
        let is_schedule = |header: &v1::Header| header.name.eq_ignore_ascii_case(SCHEDULE);
        if stream.spec.allow_schedules && message.headers.iter().any(is_schedule) {
            return None;
        }
        let mut subject = String::new();
        match self.transform.apply(&message.subject, &mut subject) {
            Ok(true) if is_reserved(&subject) => record_dropped(stream, 1, "the destination is reserved"),
            Ok(true) => return Some(subject),
            Ok(false) => {}
            Err(error) => record_dropped(stream, 1, error),
        }
        None
    }
}

/// A version of a stream, a revision of the access rules, and the stream's setting if that is valid and not paused.
type Parsed = (Weak<StreamView>, u64, Option<Arc<Republish>>);

/// Parses the setting and checks its owner once for each version of a stream and of the access rules.
#[derive(Default)]
pub(super) struct RepublishCache(RwLock<HashMap<StreamId, Parsed>>);

impl RepublishCache {
    pub fn get(&self, view: &View, stream: &Arc<StreamView>) -> Option<Arc<Republish>> {
        let rules = view.access().revision();
        if let Some((version, checked, setting)) = self.0.read().get(&stream.id)
            && *checked == rules
            && std::ptr::eq(version.as_ptr(), Arc::as_ptr(stream))
        {
            return setting.clone();
        }
        let setting = match view.check_republish_owner(stream) {
            Ok(()) => Republish::of(&stream.spec).ok().flatten().map(Arc::new),
            Err(paused) => {
                tracing::warn!(stream = %stream.spec.name, "the stream does not republish its messages: {paused}");
                None
            }
        };
        let mut cache = self.0.write();
        if cache.len() == cache.capacity() {
            cache.retain(|_, (version, ..)| version.strong_count() > 0);
        }
        cache.insert(stream.id, (Arc::downgrade(stream), rules, setting.clone()));
        setting
    }
}

impl RequestContext {
    /// Validates the `republish` setting of `spec`. Unless the stream already has that setting, the caller needs the
    /// rights to copy the messages itself.
    pub(crate) fn require_republish(
        &self,
        spec: &v1::StreamSpec,
        current: Option<&StreamView>,
    ) -> Result<(), ServiceError> {
        let Some(wanted) = Republish::of(spec)? else {
            return Ok(());
        };
        let current = current.and_then(|current| Republish::of(&current.spec).ok()?);
        if current.as_ref() == Some(&wanted) {
            return Ok(());
        }
        let namespace = &spec.namespace;
        self.require(Permission::on(
            Action::Read,
            namespace,
            &spec.name,
            Subjects::One(&wanted.source),
        ))?;
        self.require(Permission::core(Action::Publish, namespace, &wanted.destination))?;
        // Any stream can store the copies, and a link can hide streams from a user who has rights on core subjects.
        let on_all_streams = Permission::on(Action::Publish, namespace, "*", Subjects::One(&wanted.destination));
        if self.allows(on_all_streams) {
            Ok(())
        } else {
            self.require(on_all_streams)
        }
    }
}

impl StreamHandler {
    /// Checks the `republish` setting that a stream has after an update.
    pub(crate) async fn check_republish_update(
        &self,
        context: &RequestContext,
        wanted: &v1::StreamSpec,
        paths: &[String],
    ) -> Result<(), ServiceError> {
        let changes = |field: &str| paths.iter().any(|path| path == field);
        if !changes("metadata") && !changes("subjects") {
            return Ok(());
        }
        self.control.catch_up().await?;
        let current = self
            .broker
            .view()
            .stream(namespace_or_default(&wanted.namespace), &wanted.name);
        let mut updated = wanted.clone();
        if let Some(current) = &current {
            if !changes("metadata") {
                updated.metadata.clone_from(&current.spec.metadata);
            }
            if !changes("subjects") {
                updated.subjects.clone_from(&current.spec.subjects);
            }
        }
        context.require_republish(&updated, current.as_deref())
    }
}
