//! Rejects edits that a mirror of an earlier cluster version cannot apply. Such a mirror would keep or misread its settings,
//! and could delete messages after a forced promotion.

use mainstem_protocol::feature::Feature;

use super::streams::StreamHandler;
use crate::ServiceError;
use crate::base::reason;
use crate::broker::namespace_or_default;
use crate::wire::jetstream;
use crate::wire::options::STREAM;
use crate::wire::v1::StreamSpec;
use crate::wire::{raised_limits, spec};

/// Returns the name of a setting that needs cluster version 4.
fn newer_setting(settings: &StreamSpec) -> Option<String> {
    // JetStream's rules matter only if the other settings are invalid without them.
    let mut native = settings.clone();
    let needs_rules = jetstream::settings(settings).is_some_and(|rules| rules != Default::default());
    jetstream::edit(&mut native, |rules| *rules = None);
    if let Err(error) = raised_limits::check_stream(settings, Feature::RaisedLimits.version() - 1) {
        Some(error.field)
    } else if needs_rules || spec::normalise(&native).is_err() {
        Some("sources, transform or allow_rollup".to_owned())
    } else {
        (jetstream::republish(settings) != Ok(None)).then(|| "republish".to_owned())
    }
}

/// Returns the name of a setting whose change needs a newer mirror, with the feature that the mirror must have.
fn newer_change(old: &StreamSpec, new: &StreamSpec) -> Option<(String, Feature)> {
    if new.shards > old.shards {
        return Some(("shards".to_owned(), Feature::AddedShards));
    }
    if new.compact_by_key && !old.compact_by_key {
        return Some(("compact_by_key".to_owned(), Feature::KeyCompaction));
    }
    change_for_version_4(old, new).map(|setting| (setting, Feature::OlderMirrorCheck))
}

fn change_for_version_4(old: &StreamSpec, new: &StreamSpec) -> Option<String> {
    let mut required = STREAM
        .iter()
        .filter(|option| option.is_unsafe_at(Feature::OlderMirrorCheck.version() - 1));
    if let Some(changed) = required.find(|option| option.value(old).to_string() != option.value(new).to_string()) {
        return Some(changed.path.to_owned());
    }
    newer_setting(new).filter(|setting| newer_setting(old).as_ref() != Some(setting))
}

impl StreamHandler {
    /// Returns whether a new stream can be compacted by key, and still be mirrored by every linked cluster.
    pub fn can_compact_by_key(&self) -> bool {
        let feature = Feature::KeyCompaction;
        feature.is_active(self.broker.view().feature_level()) && self.operations.all_links_have(feature)
    }

    /// Makes a new compacted stream compare keys, so that no message replaces one that has another key.
    pub(super) fn with_compaction_default(&self, mut spec: StreamSpec) -> StreamSpec {
        let existing = self
            .broker
            .view()
            .stream(namespace_or_default(&spec.namespace), &spec.name);
        spec.compact_by_key |= spec.compact_after_us.is_some() && existing.is_none() && self.can_compact_by_key();
        spec
    }

    /// Checks an update against the stream's mirrors. The update itself reports all other errors.
    pub(super) async fn check_older_mirrors(&self, wanted: &StreamSpec, paths: &[String]) -> Result<(), ServiceError> {
        let view = self.broker.view();
        if !Feature::OlderMirrorCheck.is_active(view.feature_level())
            || view.cluster().is_none_or(|cluster| cluster.remotes.is_empty())
        {
            return Ok(());
        }
        self.control.catch_up().await?;
        let Some(stream) = view.stream(namespace_or_default(&wanted.namespace), &wanted.name) else {
            return Ok(());
        };
        let Ok(updated) = spec::apply_mask(&stream.spec, wanted, paths) else {
            return Ok(());
        };
        let Some((_, feature)) = newer_change(&stream.spec, &updated).filter(|_| stream.written_elsewhere().is_none())
        else {
            return Ok(());
        };
        for (cluster, copy) in self.operations.older_copies(&stream, feature).await {
            // Comparing with the mirror's own settings allows reverting an edit that it could not apply.
            let theirs = copy.as_ref().and_then(|copy| copy.spec.as_ref());
            if let Some((setting, feature)) = newer_change(theirs.unwrap_or(&stream.spec), &updated) {
                let alternative = if copy.is_some() {
                    "remove the mirror"
                } else {
                    "let this cluster confirm that there is no such mirror, which needs a connection and the `mirror` right there"
                };
                let message = format!(
                    "{setting}: a mirror in cluster {cluster:?} cannot apply this change; upgrade that cluster to \
                     cluster version {}, or {alternative}",
                    feature.version()
                );
                return Err(ServiceError::new(reason::BAD_SPEC, message));
            }
        }
        Ok(())
    }
}
