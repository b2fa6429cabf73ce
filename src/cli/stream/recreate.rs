//! Properties that are fixed when a stream is created, and how to change them by creating a new stream.

use clap::Args;

use super::show::partitioning;
use crate::client::proto::{DiscardPolicy, Placement, RetentionPolicy, StreamSpec};
use crate::client::wire::options::{STREAM, SpecOption, Unit, Value};
use crate::client::{Client, DUPLICATE_WINDOW_DEFAULT_US};
use crate::failure::Failure;
use crate::output::shell_word;
use crate::units::show_duration_us;

// The immutable flags of `stream create`. `stream edit` accepts them only to explain why it cannot change them.
#[derive(Debug, Args)]
pub(super) struct ImmutableSettings {
    #[arg(long, alias = "partitioning", hide = true)]
    partition_by: Option<String>,
    #[arg(long, hide = true)]
    retention: Option<String>,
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
            (self.retention.is_some(), "--retention"),
            (self.counters, "--counters"),
            (self.subject_transform.is_some(), "--subject-transform"),
            (self.first_sequence.is_some(), "--first-sequence"),
        ];
        flags.into_iter().find(|(is_given, _)| *is_given).map(|(_, flag)| flag)
    }

    /// Fails if an immutable flag was passed, with instructions for recreating the stream. `connection` holds the
    /// connection flags to include in the suggested commands.
    pub(super) async fn check(
        &self,
        client: &Client,
        (name, shards): (&str, Option<u32>),
        connection: &str,
    ) -> Result<(), Failure> {
        let what = match (self.other(), shards, &self.partition_by) {
            (Some(flag), _, _) => flag,
            (None, Some(_), _) => "the number of shards",
            (None, None, Some(_)) => "the partitioning",
            (None, None, None) => return Ok(()),
        };
        let stream = client.get_stream(name).await?;
        let spec = stream.spec.unwrap_or_default();
        if spec.explicit_shards && self.other().is_none() && self.partition_by.is_none() {
            return Ok(());
        }
        let mut flags = Flags::from_spec(&spec);
        let hint = if self.other().is_none() && stream.written_in.is_empty() && can_be_imported(&spec) {
            flags.shards = shards.map_or(flags.shards, |shards| shards.to_string());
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

/// Returns the flags that reproduce one option of `spec`.
fn flags_of(option: &SpecOption<StreamSpec>, spec: &StreamSpec) -> Vec<String> {
    let value = option.value(spec);
    let (Some(name), true) = (option.flag, value.is_set()) else {
        return Vec::new();
    };
    let arguments = match value {
        Value::Switch(_) => return vec![format!("--{name}")],
        Value::Number {
            value: Some(us),
            unit: Unit::Micros,
            ..
        } => vec![duration(us)],
        Value::Durations(steps) => vec![Vec::from_iter(steps.iter().copied().map(duration)).join(",")],
        Value::Number { .. }
        | Value::Choice { .. }
        | Value::Start(_)
        | Value::Transform(_)
        | Value::Placement(None) => {
            vec![value.to_string()]
        }
        Value::Text(text) => vec![text.to_owned()],
        Value::Durability(level) => vec![level.word().to_owned()],
        Value::Subjects(subjects) | Value::Filters(subjects) => {
            subjects.iter().map(|subject| subject.replace(',', "\\,")).collect()
        }
        Value::Pairs(pairs) => pairs.iter().map(|(key, value)| format!("{key}={value}")).collect(),
        Value::Discard(DiscardPolicy::Unspecified | DiscardPolicy::Old) => vec!["old".into()],
        Value::Discard(DiscardPolicy::New) if spec.discard_new_per_subject => vec!["new-per-subject".into()],
        Value::Discard(DiscardPolicy::New) => vec!["new".into()],
        Value::Retention(RetentionPolicy::Unspecified | RetentionPolicy::Limits) => vec!["limits".into()],
        Value::Retention(RetentionPolicy::Interest) => vec!["interest".into()],
        Value::Retention(RetentionPolicy::WorkQueue) => vec!["work-queue".into()],
        Value::Partitioning(by) => vec![partitioning(by)],
        Value::Placement(Some(Placement { zones, tags })) => {
            let tags = tags.iter().map(|(key, value)| format!("tag:{key}={value}"));
            zones.iter().map(|zone| format!("zone={zone}")).chain(tags).collect()
        }
        Value::Sources(sources) => sources.iter().map(ToString::to_string).collect(),
    };
    arguments.iter().map(|argument| flag(name, argument)).collect()
}

/// The options that are printed first. The others follow in the order of the table, with switches last.
const LEADING: &[&str] = &[
    "subjects",
    "description",
    "replicas",
    "retention",
    "max_per_subject",
    "first_sequence",
    "duplicate_ids_max",
    "delete_marker_ttl_us",
];

impl Flags {
    fn from_spec(spec: &StreamSpec) -> Self {
        let window = spec.duplicate_window_us.unwrap_or(DUPLICATE_WINDOW_DEFAULT_US);
        let mut flags = Flags {
            shards: spec.shards.to_string(),
            partition_by: partitioning(spec.partitioning.as_ref()),
            create: Vec::new(),
            after_import: vec![flag("duplicate-window", duration(window))],
        };
        let mut options: Vec<_> = STREAM.iter().collect();
        options.sort_by_key(|option| {
            let rank = LEADING.iter().take_while(|path| **path != option.path).count();
            (rank, matches!(option.value(spec), Value::Switch(_)))
        });
        for option in options {
            match option.path {
                "shards" | "partitioning" | "duplicate_window_us" => {}
                // Even one replica is stated, because the cluster may have another default.
                "replicas" => flags.create.push(flag("replicas", spec.replicas.max(1))),
                path if path.starts_with("limits.") => flags.after_import.extend(flags_of(option, spec)),
                _ => flags.create.extend(flags_of(option, spec)),
            }
        }
        flags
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
