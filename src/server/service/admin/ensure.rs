//! Gives a program the stream that it declares, together with the edits that an operator has made since.
//!
//! Several programs can declare one stream, so a setting that a declaration omits stays as it is.

use mainstem_protocol::feature::Feature;
use mainstem_protocol::wire::losses::{self, Loss};

use super::backup::restore::lacks_disabled_setting;
use crate::base::{boxed, reason};
use crate::control::view::StreamView;
use crate::model::Filter;
use crate::wire::options::{self, STREAM};
use crate::wire::{internal as pb, spec, v1};
use crate::{RequestContext, ServiceError, StreamHandler};

/// Maximum number of attempts while other changes of the stream overtake this one.
const ATTEMPTS_MAX: usize = 8;

/// The edit that turns a stream into the declared one.
struct Edit {
    spec: v1::StreamSpec,
    paths: Vec<String>,
}

/// Returns the `declared` subjects that a stream does not have.
fn missing_subjects(current: &v1::StreamSpec, declared: &v1::StreamSpec) -> Vec<String> {
    let present = Vec::from_iter(current.subjects.iter().flat_map(|text| Filter::parse(text)));
    let is_present =
        |text: &String| Filter::parse(text).is_ok_and(|needed| present.iter().any(|own| own.covers(&needed)));
    declared
        .subjects
        .iter()
        .filter(|text| !is_present(text))
        .cloned()
        .collect()
}

/// Returns the edit that gives the `changed` options their `declared` values. Returns `None` if the stream cannot serve the
/// program, or if the edit would delete messages.
fn plan(current: &v1::StreamSpec, declared: &v1::StreamSpec, changed: &[&str]) -> Option<Edit> {
    let mut spec = spec::as_declared(declared, current);
    if current.explicit_shards {
        // Shards can be added, but not removed.
        let added = if changed.contains(&"shards") { spec.shards } else { 0 };
        spec.shards = current.shards.max(added);
    }
    let missing = missing_subjects(current, declared);
    if !missing.is_empty() && !changed.contains(&"subjects") {
        return None;
    }
    spec.subjects = [current.subjects.clone(), missing].concat();
    spec.metadata = current.metadata.clone().into_iter().chain(spec.metadata).collect();
    let mut paths = Vec::new();
    for ((option, there), asked) in STREAM
        .iter()
        .zip(options::texts(STREAM, current))
        .zip(options::texts(STREAM, &spec))
    {
        let is_editable = option.is_editable || (option.path == "shards" && current.explicit_shards);
        match (there == asked, is_editable) {
            (false, false) => return None,
            (false, true) if changed.contains(&option.path) => paths.push(option.path.to_owned()),
            (false, true) | (true, _) => {}
        }
    }
    if paths.is_empty() {
        return Some(Edit { spec, paths });
    }
    // An invalid edit gets its own error later. The TTL of a message was its publisher's choice.
    let edited = spec::apply_mask(current, &spec, &paths);
    let is_lossy = edited.is_ok_and(|edited| {
        losses::of_edit(current, &edited)
            .iter()
            .any(|loss| *loss != Loss::Expired)
    });
    (!is_lossy).then_some(Edit { spec, paths })
}

impl StreamHandler {
    #[boxed]
    pub async fn ensure_stream(
        &self,
        context: &RequestContext,
        request: v1::CreateStreamRequest,
    ) -> Result<v1::CreateStreamResponse, ServiceError> {
        let requested = request.spec.clone().unwrap_or_default();
        let created = self.create_stream(context, request).await;
        match &created {
            Ok(response) if response.existed => {}
            Err(error) if error.reason == reason::STREAM_DIFFERS => {}
            Ok(_) | Err(_) => return created,
        }
        let mut retries = 1..ATTEMPTS_MAX;
        loop {
            self.control.catch_up().await?;
            let Ok(stream) = self.broker.stream(&requested.namespace, &requested.name) else {
                return created;
            };
            // Only the writer can be edited, and it names its sources differently.
            if created.is_ok() && stream.written_elsewhere().is_some() {
                return created;
            }
            match self.apply_declaration(context, &stream, &requested).await {
                Err(error) if error.reason == reason::REVISION_MISMATCH && retries.next().is_some() => {}
                Err(error) => return Err(error),
                Ok(None) => return created,
                Ok(Some(stream)) => {
                    let stream = Some(stream);
                    return Ok(v1::CreateStreamResponse { stream, existed: true });
                }
            }
        }
    }

    /// Applies and records a declaration. Returns `None` if the stream differs from it in a way that no edit may change.
    async fn apply_declaration(
        &self,
        context: &RequestContext,
        stream: &StreamView,
        requested: &v1::StreamSpec,
    ) -> Result<Option<v1::Stream>, ServiceError> {
        let level = self.broker.view().feature_level();
        let declared = spec::normalise(&spec::with_queue_default(requested, Some(&stream.spec), level));
        let declared = declared.map_err(|error| ServiceError::new(reason::BAD_SPEC, error.to_string()))?;
        let declaration = pb::Declaration::of_stream(requested, &declared);
        // An edit would confirm the settings that a rescue may have rolled back.
        let is_editable = Feature::Declarations.is_active(level)
            && stream.written_elsewhere().is_none()
            && !stream.is_restoring()
            && stream.rescued_revision == 0;
        if stream.declaration.as_ref().is_none_or(|last| last.is_restored) && lacks_disabled_setting(stream, &declared)
        {
            return Ok(None);
        }
        // Without an earlier declaration, every other difference may be an operator's edit.
        let changed = match &stream.declaration {
            Some(last) => Vec::from_iter(declaration.changes_since(last)),
            None => Vec::new(),
        };
        let Some(Edit { spec, paths }) = plan(&stream.spec, &declared, &changed) else {
            return Ok(None);
        };
        if !paths.is_empty() {
            self.resolver.check_writes(stream)?;
            if !is_editable {
                return Ok(None);
            }
            let mut request = v1::UpdateStreamRequest {
                spec: Some(v1::StreamSpec {
                    target_replicas: 0,
                    ..spec
                }),
                expected_revision: Some(stream.revision.get()),
                stream_id: stream.id.to_string(),
                ..Default::default()
            };
            request.update_mask.get_or_insert_default().paths = paths;
            self.update_stream(context, request).await?;
        }
        let stream = self.broker.stream(&stream.spec.namespace, &stream.spec.name)?;
        let mut merged = stream.declaration.clone().unwrap_or_default();
        merged.options.extend(declaration.options);
        merged.is_restored = false;
        if is_editable && stream.declaration.as_ref() != Some(&merged) {
            let update = pb::UpdateStream {
                declaration: Some(merged),
                ..Default::default()
            };
            let origin = context.origin(String::new());
            self.control.streams().amend(&stream, update, origin).await?;
        }
        let stream = self.broker.stream(&stream.spec.namespace, &stream.spec.name)?;
        Ok(Some(self.describe(&stream).await))
    }
}
