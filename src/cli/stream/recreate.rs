//! Properties that are fixed when a stream is created, and how to change them by creating a new stream.

use clap::Args;

use super::show::partitioning;
use crate::cli::failure::Failure;
use crate::cli::units::show_duration_us;
use crate::client::proto::{RetentionPolicy, StreamSpec};
use crate::client::{Client, DUPLICATE_WINDOW_DEFAULT_US};

// The fixed flags of `stream create`. `stream edit` takes them only to say why it cannot change them.
#[derive(Debug, Args)]
pub(super) struct Fixed {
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

impl Fixed {
    /// The first of the flags that was given, apart from those for shards.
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

    /// Fails if any of the flags was given, and says what to do instead.
    pub(super) async fn check(&self, client: &Client, name: &str) -> Result<(), Failure> {
        let what = match (self.other(), &self.shards, &self.partition_by) {
            (Some(flag), _, _) => flag,
            (None, Some(_), _) => "the number of shards",
            (None, None, Some(_)) => "what decides a message's shard",
            (None, None, None) => return Ok(()),
        };
        let spec = client.get_stream(name).await.ok().and_then(|stream| stream.spec);
        let hint = match spec.filter(|spec| self.other().is_none() && can_be_imported(spec)) {
            Some(spec) => self.steps(name, &spec),
            None => format!(
                "create another stream with `--source {name}`, and create the consumers again; `mainstem stream info {name}` shows \
                 which settings it needs"
            ),
        };
        Err(Failure::usage(format!("{what} is fixed when a stream is created")).hint(hint))
    }

    /// The commands to type. Publishing everything again repeats old message ids within a short time, so these must not count as
    /// duplicates.
    fn steps(&self, name: &str, spec: &StreamSpec) -> String {
        let shards = self.shards.clone().unwrap_or_else(|| spec.shards.to_string());
        let by = self.partition_by.clone();
        let by = by.unwrap_or_else(|| partitioning(spec.partitioning.as_ref()));
        let mut create = format!("mainstem stream create {name} --shards {shards} --partition-by {by}");
        if !spec.subjects.is_empty() {
            let subjects = spec.subjects.iter().map(|subject| subject.replace(',', "\\,"));
            create.push_str(&format!(" --subject '{}'", subjects.collect::<Vec<_>>().join(",")));
        }
        if spec.replicas > 1 {
            create.push_str(&format!(" --replicas {}", spec.replicas));
        }
        if spec.max_per_subject > 0 {
            create.push_str(&format!(" --max-per-subject {}", spec.max_per_subject));
        }
        if spec.first_sequence > 1 {
            create.push_str(&format!(" --first-sequence {}", spec.first_sequence));
        }
        if spec.dedicated {
            create.push_str(" --dedicated");
        }
        let window = show_duration_us(spec.duplicate_window_us.unwrap_or(DUPLICATE_WINDOW_DEFAULT_US)).replace(' ', "");
        format!(
            "create the stream again, while nobody publishes to it; `mainstem stream info {name}` shows which limits it has to get \
             again, and its consumers have to be created again:\n\
             \x20   mainstem sub {name} --jsonl > {name}.jsonl\n\
             \x20   mainstem stream rm {name}\n\
             \x20   {create} --duplicate-window 0\n\
             \x20   mainstem pub {name} --jsonl --file {name}.jsonl\n\
             \x20   mainstem stream edit {name} --duplicate-window {window}"
        )
    }
}

/// Whether publishing the stream's messages again gives the same messages. It does not where they are renamed, added up, gathered
/// from elsewhere, removed by consumers, or carry instructions of their own.
fn can_be_imported(spec: &StreamSpec) -> bool {
    let has_instructions = spec.allow_ttl || spec.allow_rollup || spec.allow_schedules;
    let is_consumed = matches!(spec.retention(), RetentionPolicy::Interest | RetentionPolicy::WorkQueue);
    spec.transform.is_none()
        && spec.sources.is_empty()
        && !(spec.counters || spec.sealed || is_consumed || has_instructions)
}
