//! The steps and the output that the restores from a backup and from the tier have in common.

use mainstem_backup::{RestoredStream, qualified};
use mainstem_protocol::wire::topics::key_prefix;

use crate::client::proto::StreamSpec;
use crate::client::{BucketName, Client};
use crate::output;
use crate::units::show_duration_us;

/// Returns the streams that a name can denote, in the order of preference: itself, a bucket's or a Kafka topic's.
pub(crate) fn stream_names(name: &str) -> [String; 3] {
    [name.to_owned(), BucketName::new(name).stream(), name.replace('.', "_")]
}

/// Says which settings of the original `spec` are not in force, and what the stream waits for.
pub(crate) fn warn_of_settings(spec: &StreamSpec, restored: &RestoredStream) {
    let name = qualified(&restored.namespace, &restored.stream);
    if !restored.awaited_copies.is_empty() {
        output::status(format_args!(
            "{name} keeps its acknowledged messages until it is a source of {} again; to stop waiting, run `mainstem stream \
             release {}`",
            restored.awaited_copies.join(", "),
            restored.stream
        ));
    }
    warn_of_disabled_settings(&restored.namespace, &restored.stream, spec, &restored.disabled_settings);
}

/// Names the sources and the `republish` setting that are still paused. `client` must use the stream's namespace.
pub(crate) async fn warn_of_paused_settings(client: &Client, restored: &RestoredStream) {
    if !restored.has_paused_settings {
        return;
    }
    let (namespace, stream) = (&restored.namespace, &restored.stream);
    let name = qualified(namespace, stream);
    let owners = match client.get_stream(stream).await {
        Ok(described) => described.owners,
        Err(error) => return output::warning(format_args!("{name}: its settings may be paused: {error}")),
    };
    for owner in owners.iter().filter(|owner| owner.paused) {
        output::warning(format_args!(
            "{name}: {} is paused, because its owner {} has no rights for it here; to become the owner, run `mainstem stream \
             adopt {stream} --namespace {namespace}`",
            owner.setting, owner.user
        ));
    }
}

/// Shows the command that gives a restored stream the settings of `spec` that `paths` name.
fn warn_of_disabled_settings(namespace: &str, stream: &str, spec: &StreamSpec, paths: &[String]) {
    let name = qualified(namespace, stream);
    let duration = |us: Option<u64>| show_duration_us(us.unwrap_or(0)).replace(' ', "");
    let flags = paths.iter().map(|path| match path.as_str() {
        "limits.max_age_us" => format!("--max-age {}", duration(spec.limits.and_then(|l| l.max_age_us))),
        "delete_marker_ttl_us" => format!("--delete-marker-ttl {}", duration(spec.delete_marker_ttl_us)),
        "sources" => {
            let sources = spec
                .sources
                .iter()
                .map(|source| output::shell_word(&source.to_string()));
            Vec::from_iter(sources.map(|source| format!("--source {source}"))).join(" ")
        }
        path => format!("--{}", path.replace('_', "-")),
    });
    if !paths.is_empty() {
        output::warning(format_args!(
            "{name}: settings that could delete or add messages at once are disabled. Applications that declare the \
             stream with them fail with STREAM_DIFFERS until you run `mainstem \
             stream edit {stream} {} --namespace {namespace}`",
            Vec::from_iter(flags).join(" "),
        ));
    }
}

/// Adapts a restored stream to its new name, and returns how it differs from the original with this `spec`.
pub(crate) async fn adapt(client: &Client, spec: &StreamSpec, restored: &RestoredStream) -> Vec<String> {
    let mut warnings = Vec::new();
    if spec.is_mirrored() {
        warnings.push(format!("its durability is not in force until {} has a mirror that has caught up; `mainstem stream edit --standby` selects another cluster", spec.standby));
    }
    if restored.stream != spec.name && BucketName::of_stream(&spec.name).is_some() {
        warnings.push(format!(
            "the keys keep the subjects of the original bucket, so read them with `mainstem sub {} --namespace {}`",
            restored.stream, restored.namespace
        ));
    }
    warnings.extend(adapt_compaction(client, spec, restored).await);
    warnings
}

/// Makes a renamed topic compare keys, because its messages keep their subjects. Returns a warning if a renamed stream still
/// compares subjects.
async fn adapt_compaction(client: &Client, original: &StreamSpec, restored: &RestoredStream) -> Option<String> {
    if restored.stream == original.name || original.compact_after_us.is_none() || original.compact_by_key {
        return None;
    }
    let spec = StreamSpec {
        namespace: restored.namespace.clone(),
        name: restored.stream.clone(),
        compact_by_key: true,
        key_prefix: key_prefix(original).to_owned(),
        ..StreamSpec::default()
    };
    let paths = vec!["compact_by_key".to_owned(), "key_prefix".to_owned()];
    if original.explicit_shards && client.update_stream(spec, paths, None).await.is_ok() {
        return None;
    }
    let warning = "the messages keep their subjects, so new messages and tombstones do not replace them; if they have keys, \
        run `mainstem stream edit --compact-by-key`";
    Some(warning.to_owned())
}
