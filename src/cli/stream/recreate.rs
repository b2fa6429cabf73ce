//! Properties that are fixed when a stream is created, and how to change them by creating a new stream.

use clap::Args;

use super::show::partitioning;
use crate::client::proto::{DiscardPolicy, Limits, Placement, RetentionPolicy, StreamSpec};
use crate::client::{Client, DUPLICATE_WINDOW_DEFAULT_US};
use crate::failure::Failure;
use crate::output::shell_word;
use crate::units::show_duration_us;

// The immutable flags of `stream create`. `stream edit` accepts them only to explain why it cannot change them.
#[derive(Debug, Args)]
pub(super) struct ImmutableSettings {
    #[arg(long, alias = "partitions", hide = true)]
    shards: Option<String>,
    #[arg(long, alias = "partitioning", hide = true)]
    partition_by: Option<String>,
    #[arg(long, hide = true)]
    dedicated: bool,
    #[arg(long, hide = true)]
    retention: Option<String>,
    #[arg(long, alias = "max-msgs-per-subject", hide = true)]
    max_per_subject: Option<String>,
    #[arg(long, hide = true)]
    counters: bool,
    #[arg(long, hide = true)]
    subject_transform: Option<String>,
    #[arg(long, alias = "first-seq", hide = true)]
    first_sequence: Option<String>,
}

impl ImmutableSettings {
    /// Returns the name of the first immutable flag that was passed, apart from `--shards` and `--partition-by`.
    fn other(&self) -> Option<&'static str> {
        let flags = [
            (self.dedicated, "--dedicated"),
            (self.retention.is_some(), "--retention"),
            (self.max_per_subject.is_some(), "--max-per-subject"),
            (self.counters, "--counters"),
            (self.subject_transform.is_some(), "--subject-transform"),
            (self.first_sequence.is_some(), "--first-sequence"),
        ];
        flags.into_iter().find(|(is_given, _)| *is_given).map(|(_, flag)| flag)
    }

    /// Fails if an immutable flag was passed, with instructions for recreating the stream. `connection` holds the
    /// connection flags to include in the suggested commands.
    pub(super) async fn check(&self, client: &Client, name: &str, connection: &str) -> Result<(), Failure> {
        let what = match (self.other(), &self.shards, &self.partition_by) {
            (Some(flag), _, _) => flag,
            (None, Some(_), _) => "the number of shards",
            (None, None, Some(_)) => "the partitioning",
            (None, None, None) => return Ok(()),
        };
        let stream = client.get_stream(name).await?;
        let spec = stream.spec.unwrap_or_default();
        let mut flags = Flags::from_spec(&spec);
        let hint = if self.other().is_none() && stream.written_in.is_empty() && can_be_imported(&spec) {
            flags.shards = self.shards.clone().unwrap_or(flags.shards);
            flags.partition_by = self.partition_by.clone().unwrap_or(flags.partition_by);
            flags.steps(name, connection)
        } else {
            format!(
                "create another stream with `--source {name}` and different subjects, and create the consumers \
                 again. The current settings are:\n    {} {}",
                flags.for_create(),
                flags.after_import.join(" ")
            )
        };
        Err(Failure::usage(format!("{what} is fixed when a stream is created")).hint(hint))
    }
}

/// The flags that reproduce the settings of a stream.
struct Flags {
    shards: String,
    partition_by: String,
    create: Vec<String>,
    /// Flags to apply only after the messages are imported again, because these limits could reject or delete messages
    /// during the import.
    after_import: Vec<String>,
}

fn flag(name: &str, value: impl ToString) -> String {
    let value = value.to_string();
    let separator = if value.starts_with('-') { '=' } else { ' ' };
    format!("--{name}{separator}{}", shell_word(&value))
}

fn duration(us: u64) -> String {
    show_duration_us(us).replace(' ', "")
}

impl Flags {
    /// Converts a spec to flags. The spec is destructured without `..`, so that adding a setting causes a compile error
    /// here.
    fn from_spec(spec: &StreamSpec) -> Self {
        let StreamSpec {
            // The namespace and name identify the stream, and are not settings.
            namespace: _,
            name: _,
            // There is only one durability level, so it has no flag.
            durability: _,
            // Set by `stream seal`; a sealed stream gets no import steps.
            sealed: _,
            description,
            subjects,
            partitioning: partition_by,
            shards,
            replicas,
            limits,
            duplicate_window_us,
            duplicate_ids_max,
            metadata,
            dedicated,
            placement,
            sources,
            retention: _,
            max_per_subject,
            deny_delete,
            deny_purge,
            discard_new_per_subject,
            first_sequence,
            counters,
            transform,
            allow_ttl,
            delete_marker_ttl_us,
            allow_rollup,
            allow_schedules,
        } = spec;
        let Limits {
            max_age_us,
            max_bytes,
            max_messages,
            max_message_bytes,
            discard,
        } = limits.unwrap_or_default();
        let Placement { zones, tags } = placement.clone().unwrap_or_default();

        let mut create = Vec::new();
        create.extend(
            subjects
                .iter()
                .map(|subject| flag("subject", subject.replace(',', "\\,"))),
        );
        create.extend((!description.is_empty()).then(|| flag("description", description)));
        create.extend((*replicas > 1).then(|| flag("replicas", replicas)));
        create.extend(match spec.retention() {
            RetentionPolicy::Unspecified | RetentionPolicy::Limits => None,
            RetentionPolicy::Interest => Some(flag("retention", "interest")),
            RetentionPolicy::WorkQueue => Some(flag("retention", "work-queue")),
        });
        create.extend((*max_per_subject > 0).then(|| flag("max-per-subject", max_per_subject)));
        create.extend((*first_sequence > 1).then(|| flag("first-sequence", first_sequence)));
        create.extend(duplicate_ids_max.map(|ids| flag("duplicate-ids", ids)));
        create.extend(delete_marker_ttl_us.map(|us| flag("delete-marker-ttl", duration(us))));
        create.extend(
            metadata
                .iter()
                .map(|(key, value)| flag("metadata", format!("{key}={value}"))),
        );
        create.extend(zones.iter().map(|zone| flag("placement", format!("zone={zone}"))));
        create.extend(
            tags.iter()
                .map(|(key, value)| flag("placement", format!("tag:{key}={value}"))),
        );
        create.extend(sources.iter().map(|source| flag("source", source)));
        create.extend(transform.iter().map(|transform| {
            let filter = if transform.filter.is_empty() {
                ">"
            } else {
                &transform.filter
            };
            flag("subject-transform", format!("{filter}={}", transform.subject))
        }));
        let switches = [
            (dedicated, "--dedicated"),
            (deny_delete, "--deny-delete"),
            (deny_purge, "--deny-purge"),
            (counters, "--counters"),
            (allow_ttl, "--allow-ttl"),
            (allow_rollup, "--allow-rollup"),
            (allow_schedules, "--allow-schedules"),
        ];
        create.extend(
            switches
                .iter()
                .filter(|(is_on, _)| **is_on)
                .map(|(_, name)| (*name).to_owned()),
        );

        let window = duplicate_window_us.unwrap_or(DUPLICATE_WINDOW_DEFAULT_US);
        let mut after_import = vec![flag("duplicate-window", duration(window))];
        after_import.extend(max_age_us.map(|us| flag("max-age", duration(us))));
        after_import.extend(max_bytes.map(|bytes| flag("max-bytes", bytes)));
        after_import.extend(max_messages.map(|messages| flag("max-messages", messages)));
        after_import.extend(max_message_bytes.map(|bytes| flag("max-message-size", bytes)));
        if discard == i32::from(DiscardPolicy::New) {
            after_import.push(flag(
                "discard",
                if *discard_new_per_subject {
                    "new-per-subject"
                } else {
                    "new"
                },
            ));
        }
        Flags {
            shards: shards.to_string(),
            partition_by: partitioning(partition_by.as_ref()),
            create,
            after_import,
        }
    }

    fn for_create(&self) -> String {
        let (shards, by) = (flag("shards", &self.shards), flag("partition-by", &self.partition_by));
        format!("{shards} {by} {}", self.create.join(" "))
    }

    /// Returns the shell commands that export, recreate and import the stream. Deduplication is off during the import,
    /// because the import may publish the same message ID twice within the deduplication window.
    fn steps(&self, name: &str, connection: &str) -> String {
        format!(
            "stop the publishers, and recreate the stream with these commands. The messages get new sequences and times, \
             --max-messages and --max-bytes apply to each shard, and the consumers must be created again:\n\
             \x20   mainstem sub {name}{connection} --jsonl > {name}.jsonl\n\
             \x20   mainstem stream rm {name}{connection}\n\
             \x20   mainstem stream create {name}{connection} {} --duplicate-window 0\n\
             \x20   mainstem pub {name}{connection} --jsonl --file {name}.jsonl\n\
             \x20   mainstem stream edit {name}{connection} {}",
            self.for_create(),
            self.after_import.join(" ")
        )
    }
}

/// Returns whether exporting and importing the stream reproduces its messages. It does not if the stream is sealed, or
/// uses subject transforms, counters, sources, consumer-based retention, TTLs, rollups or schedules.
fn can_be_imported(spec: &StreamSpec) -> bool {
    let has_instructions = spec.allow_ttl || spec.allow_rollup || spec.allow_schedules;
    let is_consumed = matches!(spec.retention(), RetentionPolicy::Interest | RetentionPolicy::WorkQueue);
    spec.transform.is_none()
        && spec.sources.is_empty()
        && !(spec.counters || spec.sealed || is_consumed || has_instructions)
}
