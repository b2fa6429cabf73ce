//! Gives a program the consumer that it declares, together with the edits that an operator has made since.

use mainstem_protocol::feature::Feature;

use super::{ConsumerHandler, ResolvedConsumer};
use crate::base::{boxed, reason};
use crate::wire::options::{self, CONSUMER};
use crate::wire::{consumer_spec, internal as pb, v1};
use crate::{RequestContext, ServiceError};

/// Maximum number of attempts while other changes of the consumer overtake this one.
const ATTEMPTS_MAX: usize = 8;

/// Returns the paths of the `changed` options in which a consumer differs from the `declared` one. Returns `None` if they
/// differ in a setting that cannot be edited, or if the edit would delete messages.
fn plan(consumer: &ResolvedConsumer, declared: &v1::ConsumerSpec, changed: &[&str]) -> Option<Vec<String>> {
    let current = consumer.spec();
    if consumer_spec::differs_immutably(&current, declared) {
        return None;
    }
    let both = options::texts(CONSUMER, &current)
        .into_iter()
        .zip(options::texts(CONSUMER, declared));
    let differing = both.filter(|(there, asked)| there != asked).map(|((path, _), _)| path);
    let is_editable = |path: &&str| options::find(CONSUMER, path).is_some_and(|option| option.is_editable);
    let paths = Vec::from_iter(differing.filter(|path| changed.contains(path)).filter(is_editable));
    // An interest stream deletes the messages that only this consumer wanted.
    let releases_messages = paths.contains(&"filters")
        && consumer.stream.spec.retention() == v1::RetentionPolicy::Interest
        && consumer_spec::adds_subjects(declared, &current);
    (!releases_messages).then(|| paths.into_iter().map(str::to_owned).collect())
}

impl ConsumerHandler {
    #[boxed]
    pub async fn create_consumer(
        &self,
        context: &RequestContext,
        request: v1::CreateConsumerRequest,
    ) -> Result<v1::CreateConsumerResponse, ServiceError> {
        let requested = request.spec.clone().unwrap_or_default();
        let is_ensured = request.ensure;
        let created = self.create_exactly(context, request).await;
        match &created {
            Ok(response) if is_ensured && response.existed => {}
            Err(error) if is_ensured && error.reason == reason::CONSUMER_DIFFERS => {}
            Ok(_) | Err(_) => return created,
        }
        let mut retries = 1..ATTEMPTS_MAX;
        loop {
            match self.apply_declaration(context, &requested).await {
                Err(error) if error.reason == reason::REVISION_MISMATCH && retries.next().is_some() => {}
                Err(error) => return Err(error),
                Ok(None) => return created,
                Ok(consumer) => {
                    return Ok(v1::CreateConsumerResponse {
                        consumer,
                        existed: true,
                    });
                }
            }
        }
    }

    /// Returns the declaration to store with a consumer, if the cluster can store one.
    pub(super) fn declaration(
        &self,
        (requested, normalised): (&v1::ConsumerSpec, &v1::ConsumerSpec),
        is_complete: bool,
    ) -> Option<pb::Declaration> {
        let is_remembered = Feature::Declarations.is_active(self.broker.view().feature_level());
        is_remembered.then(|| pb::Declaration {
            is_complete,
            ..pb::Declaration::of_consumer(requested, normalised)
        })
    }

    /// Applies and records a declaration. Returns `None` if the consumer differs from it in a way that no edit may change.
    async fn apply_declaration(
        &self,
        context: &RequestContext,
        requested: &v1::ConsumerSpec,
    ) -> Result<Option<v1::Consumer>, ServiceError> {
        let declared = consumer_spec::normalise(requested);
        let declared = declared.map_err(|error| ServiceError::new(reason::BAD_CONSUMER, error.to_string()))?;
        let find = || {
            self.directory
                .consumer(&declared.namespace, &declared.stream, &declared.name)
        };
        let mut consumer = find().await?;
        context.require_consumer(&declared.namespace, &declared.stream, consumer.target())?;
        let editable = self.directory.check_active(&consumer);
        let is_editable = editable.is_ok();
        let declaration = self.declaration((requested, &declared), true);
        // Without an earlier declaration, every difference may be an operator's edit.
        let changed = match (&declaration, &consumer.record.declaration) {
            (Some(new), Some(last)) => Vec::from_iter(new.changes_since(last).chain(new.withdrawals_since(last))),
            (None, _) | (_, None) => Vec::new(),
        };
        let Some(paths) = plan(&consumer, &declared, &changed) else {
            return Ok(None);
        };
        if !paths.is_empty() {
            editable?;
            let request = v1::UpdateConsumerRequest {
                spec: Some(requested.clone()),
                paths,
                expected_revision: Some(consumer.record.revision),
            };
            self.update_consumer(context, request).await?;
            consumer = find().await?;
        }
        let last = consumer.record.declaration.as_ref().map(|last| &last.options);
        if is_editable && declaration.as_ref().is_some_and(|new| Some(&new.options) != last) {
            consumer.record.declaration = declaration;
            self.directory.next_revision(&mut consumer.record);
            if let Some(conflict) = self.directory.set_consumer(&consumer.shards, &consumer.record).await? {
                return Err(super::admin::conflict_error(conflict));
            }
        }
        Ok(Some(self.directory.describe_consumer(&consumer).await))
    }
}
