//! The flags of `mainstem stream create` and `edit`, and their conversion to a stream spec.

use std::collections::BTreeMap;
use std::time::Duration;

use clap::Args;

use super::edit::{Edit, Metadata};
use super::flags::{Declared, Flags, OrNone, maybe_count, maybe_duration, maybe_size, pair};
use super::recreate::ImmutableSettings;
use crate::client::model::micros;
use crate::client::proto::{
    self, DiscardPolicy, Partitioning, Placement, RetentionPolicy, StreamSource, StreamSpec, SubjectTransform,
    partitioning::By,
};
use crate::client::wire::options::{STREAM, SpecOption};
use crate::failure::Failure;
use crate::output::{Format, FormatArg};
use crate::units::{self, Subjects};

/// Settings that can be edited after creation.
#[derive(Debug, Default, Args)]
struct Settings {
    /// Subjects that the stream accepts, with wildcards; comma-separated or repeated (`\,` is a literal comma)
    /// [default: NAME and NAME.>]
    #[arg(long, visible_alias = "subjects", value_name = "FILTER", value_parser = units::subjects)]
    subject: Vec<Subjects>,
    /// Free-form description
    #[arg(long)]
    description: Option<String>,
    /// Remove messages older than this; `none` or -1 for no limit
    #[arg(long, value_name = "DURATION", allow_negative_numbers = true, value_parser = maybe_duration)]
    max_age: Option<OrNone>,
    /// Maximum stored bytes per shard; `none` or -1 for no limit
    #[arg(long, value_name = "SIZE", allow_negative_numbers = true, value_parser = maybe_size)]
    max_bytes: Option<OrNone>,
    /// Maximum messages per shard; `none` or -1 for no limit
    #[arg(long, alias = "max-msgs", value_name = "N", allow_negative_numbers = true, value_parser = maybe_count)]
    max_messages: Option<OrNone>,
    /// Maximum message size, including the subject, key, message id and headers, plus a few bytes for each; `none` for
    /// the server's limit
    #[arg(long, aliases = ["max-msg-size", "max-message-bytes"], value_name = "SIZE", allow_negative_numbers = true, value_parser = maybe_size)]
    max_message_size: Option<OrNone>,
    /// Keep only the newest COUNT messages of each subject, 1 to 1,000; `none` or -1 for no limit
    ///
    /// A large shard applies a lower limit in the background, and its per-message TTLs expire only afterwards.
    #[arg(long, alias = "max-msgs-per-subject", value_name = "COUNT", allow_negative_numbers = true, value_parser = maybe_count)]
    max_per_subject: Option<OrNone>,
    /// Which messages to discard at a limit [default: new for a work queue or an interest stream, otherwise old]
    #[arg(long, value_enum)]
    discard: Option<Discard>,
    /// Forbid deleting single messages; cannot be undone
    #[arg(long)]
    deny_delete: bool,
    /// Forbid purges; cannot be undone
    #[arg(long)]
    deny_purge: bool,
    /// Allow messages that replace earlier ones (`mainstem pub --rollup`)
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    allow_rollup: Option<bool>,
    /// How long message ids are remembered for deduplication; 0 disables it [default: 2m]
    #[arg(long, alias = "dupe-window", value_name = "DURATION", value_parser = units::duration)]
    duplicate_window: Option<Duration>,
    /// Maximum remembered message ids per shard. This divided by --duplicate-window is the highest sustained rate of
    /// messages with ids [default: 8000000]
    #[arg(long, alias = "duplicate-ids-max", value_name = "N", value_parser = units::count)]
    duplicate_ids: Option<u64>,
    /// Free-form metadata, whose value may contain commas; repeatable. An edit keeps the other keys
    #[arg(long, value_name = "KEY=VALUE", value_parser = pair)]
    metadata: Vec<(String, String)>,
    /// Restrict replicas to nodes that match `zone=a,b`, `tag:KEY=VALUE`, or both separated by a comma; repeatable.
    /// `any` removes the restriction
    #[arg(long, value_name = "WHERE", value_parser = placement)]
    placement: Vec<PlacementArg>,
    /// Copy messages from another stream: `[CLUSTER:]STREAM [FILTER[=SUBJECT]]`, e.g. `eu:orders` or
    /// `"orders orders.*=eu.*"`; repeatable. `none` removes all sources
    ///
    /// After a change of a source's filter or subject, each shard continues from its stored position. To copy older
    /// messages, add a second source. Change one source at a time, because sources that replace several others start at
    /// the lowest of their positions, and can copy messages twice. The position of a removed source is kept, and adds
    /// about 30 bytes to every write.
    #[arg(long, value_name = "SOURCE", value_parser = source)]
    source: Vec<Source>,
}

impl Declared for Settings {
    type Spec = StreamSpec;
    const TABLE: &'static [SpecOption<StreamSpec>] = STREAM;
}

/// The value of one `--source`; `None` for `none`.
type Source = Option<StreamSource>;

pub(crate) fn source(text: &str) -> Result<Source, String> {
    if text == "none" {
        return Ok(None);
    }
    let (stream, subjects) = text.trim().split_once(' ').unwrap_or((text.trim(), ""));
    let (cluster, stream) = stream.split_once(':').unwrap_or(("", stream));
    let (filter, subject) = subjects.trim().split_once('=').unwrap_or((subjects.trim(), ""));
    if stream.is_empty() || filter.contains(' ') || subject.contains(' ') {
        return Err(format!("expected [CLUSTER:]STREAM [FILTER[=SUBJECT]], got `{text}`"));
    }
    Ok(Some(StreamSource {
        cluster: cluster.to_owned(),
        stream: stream.to_owned(),
        filter: filter.to_owned(),
        subject: subject.to_owned(),
    }))
}

pub(crate) fn transform(text: &str) -> Result<SubjectTransform, String> {
    let parts = text
        .split_once('=')
        .filter(|(filter, subject)| !filter.is_empty() && !subject.is_empty());
    let (filter, subject) = parts.ok_or_else(|| format!("expected FILTER=SUBJECT, got `{text}`"))?;
    Ok(SubjectTransform {
        filter: filter.to_owned(),
        subject: subject.to_owned(),
    })
}

/// The value of one `--placement`.
type PlacementArg = Vec<Constraint>;

/// One constraint of a placement.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Constraint {
    Any,
    Zones(Vec<String>),
    Tag(String, String),
}

fn placement(text: &str) -> Result<PlacementArg, String> {
    let bad = || format!("expected zone=NAME[,NAME]…, tag:KEY=VALUE[,KEY=VALUE]… or any, got `{text}`");
    if text == "any" {
        return Ok(vec![Constraint::Any]);
    }
    let mut places: PlacementArg = Vec::new();
    // Names and tags contain no commas. A part without a keyword continues the previous constraint.
    for part in text.split(',').map(str::trim) {
        match (part.split_once('='), places.last_mut()) {
            (Some(("zone", zone)), _) => places.push(Constraint::Zones(vec![zone.to_owned()])),
            (None, Some(Constraint::Zones(zones))) => zones.push(part.to_owned()),
            (Some((key, value)), before) => {
                let continues_tags = matches!(before, Some(Constraint::Tag(..)));
                let tag = key.strip_prefix("tag:").or(continues_tags.then_some(key));
                let tag = tag.filter(|tag| !tag.is_empty()).ok_or_else(bad)?;
                places.push(Constraint::Tag(tag.to_owned(), value.to_owned()));
            }
            (None, Some(Constraint::Any | Constraint::Tag(..)) | None) => return Err(bad()),
        }
    }
    Ok(places)
}

fn combine(constraints: PlacementArg) -> Placement {
    let mut placement = Placement::default();
    for constraint in constraints {
        match constraint {
            // An empty placement allows any node.
            Constraint::Any => {}
            Constraint::Zones(names) => placement.zones.extend(names),
            Constraint::Tag(key, value) => drop(placement.tags.insert(key, value)),
        }
    }
    placement
}

pub(crate) fn whole_placement(text: &str) -> Result<Placement, String> {
    placement(text).map(combine)
}

/// Create a stream; succeeds if it exists with the same settings
#[derive(Debug, Args)]
pub(super) struct CreateArgs {
    /// Stream name: letters, digits, `-` and `_`
    name: String,
    #[command(flatten)]
    settings: Flags<Settings>,
    /// Number of shards; messages are ordered within a shard. Only a stream with --explicit-shards can gain more
    #[arg(long, alias = "partitions", value_name = "N", default_value_t = 1, value_parser = units::shards())]
    shards: u32,
    /// Replicas per shard, 1 to 7 [default: 3, or one per node in a smaller cluster]
    #[arg(long, alias = "replication-factor", value_name = "N", value_parser = units::replicas())]
    replicas: Option<u32>,
    /// How a message's shard is chosen: by `subject`, by `key`, or by subject tokens, e.g. `tokens:1,3`. Cannot be
    /// changed later
    #[arg(long, alias = "partitioning", value_name = "MODE", default_value = "subject", value_parser = partitioning)]
    partition_by: Partitioning,
    /// Give each shard its own Raft group. A group takes about 1.7 MiB of memory per replica, and 1,000 idle groups
    /// take 0.2 to 0.3 CPU cores; a node holds at most 512 dedicated groups
    #[arg(long)]
    dedicated: bool,
    /// Retention policy, which applies in addition to the limits; cannot be changed later
    #[arg(long, value_enum, default_value_t = Retention::Limits)]
    retention: Retention,
    /// Treat each subject as a counter that messages add to; see `mainstem counter`. Cannot be changed later
    #[arg(long)]
    counters: bool,
    /// Rewrite subjects before storing: `FILTER=SUBJECT`, e.g. `"hits.*=hits.by-page.*"`, where each wildcard in
    /// SUBJECT stands for the tokens that it matched. Cannot be changed later
    #[arg(long, value_name = "TRANSFORM", value_parser = transform)]
    subject_transform: Option<SubjectTransform>,
    /// Sequence of the first message in each shard; cannot be changed later
    #[arg(long, alias = "first-seq", value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..))]
    first_sequence: u64,
    #[command(flatten)]
    format: FormatArg,
}

#[derive(Debug, Clone, Copy, clap::ValueEnum)]
enum Retention {
    /// Keep messages until a limit removes them
    Limits,
    /// Remove a message when every consumer has acknowledged it
    Interest,
    /// Remove a message when one consumer has acknowledged it
    #[value(alias = "work", alias = "workqueue")]
    WorkQueue,
}

/// Change a stream's settings; omitted settings stay unchanged
#[derive(Debug, Args)]
pub(super) struct EditArgs {
    /// Stream name
    pub(super) name: String,
    #[command(flatten)]
    settings: Flags<Settings>,
    /// Replicas per shard; publishing continues during the change
    #[arg(long, alias = "replication-factor", value_name = "N", value_parser = units::replicas())]
    replicas: Option<u32>,
    /// Move each shard to its own Raft group while publishing continues. With `false`, the shards keep their groups
    ///
    /// The move briefly delays publishes, and needs every replica online. A standalone node needs a peer listener. A
    /// node holds at most 512 dedicated groups, including those of removed streams in their grace period.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    dedicated: Option<bool>,
    /// Add shards to a stream with --explicit-shards, such as a Kafka topic; for other streams, see `stream successor`
    #[arg(long, alias = "partitions", value_name = "N", value_parser = units::shards())]
    pub(super) shards: Option<u32>,
    #[command(flatten)]
    pub(super) fixed: ImmutableSettings,
    /// Remove this metadata key; repeatable
    #[arg(long, value_name = "KEY")]
    remove_metadata: Vec<String>,
    /// Fail unless the stream is at this revision
    #[arg(long, value_name = "REVISION")]
    expected_revision: Option<u64>,
    /// Do not wait for a change of replicas or placement to finish
    #[arg(long)]
    no_wait: bool,
    /// Stop waiting for a change of replicas or placement after this time; the change continues [default: wait until
    /// the servers are unavailable, or the stream leaderless, for 30s]
    #[arg(long, value_name = "DURATION", value_parser = units::duration)]
    within: Option<Duration>,
    /// Do not ask for confirmation when new limits remove messages or a change cannot be undone
    #[arg(long, short = 'y', alias = "force", short_alias = 'f')]
    yes: bool,
    #[command(flatten)]
    format: FormatArg,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum Discard {
    /// Delete the oldest messages
    Old,
    /// Reject new messages
    New,
    /// Like `new`, and also reject a message whose subject already has --max-per-subject messages
    NewPerSubject,
}

/// Collects metadata into a map, and rejects repeated keys.
fn unique_keys(pairs: Vec<(String, String)>) -> Result<BTreeMap<String, String>, Failure> {
    let mut all = BTreeMap::new();
    for (key, value) in pairs {
        if all.insert(key.clone(), value).is_some() {
            return Err(Failure::usage(format!("the metadata key {key:?} is given twice")));
        }
    }
    Ok(all)
}

pub(crate) fn partitioning(text: &str) -> Result<Partitioning, String> {
    let by = match text {
        "subject" => By::Subject(proto::BySubject {}),
        "key" => By::Key(proto::ByKey {}),
        _ => {
            let positions = text
                .strip_prefix("tokens:")
                .and_then(|list| {
                    list.split(',')
                        .map(|p| p.trim().parse().ok())
                        .collect::<Option<Vec<u32>>>()
                })
                .ok_or_else(|| format!("expected subject, key or tokens:POSITION[,POSITION]…, got `{text}`"))?;
            By::SubjectTokens(proto::BySubjectTokens { positions })
        }
    };
    Ok(Partitioning { by: Some(by) })
}

fn narrow(value: u64, what: &str) -> Result<u32, Failure> {
    u32::try_from(value).map_err(|_| Failure::usage(format!("{what} of {value} is too large")))
}

impl Flags<Settings> {
    /// Returns a spec with the given settings, and the field mask that names them.
    fn read(self, name: String) -> Result<(StreamSpec, Vec<String>), Failure> {
        let (flags, mut paths) = (self.declared, self.paths);
        let number = |flag: Option<OrNone>| flag.and_then(|OrNone(number)| number);
        let message_size = number(flags.max_message_size).map(|bytes| narrow(bytes, "a message size"));
        let mut limits = self.spec.limits.unwrap_or_default();
        limits.max_age_us = number(flags.max_age);
        limits.max_bytes = number(flags.max_bytes);
        limits.max_messages = number(flags.max_messages);
        limits.max_message_bytes = message_size.transpose()?;
        limits.set_discard(match flags.discard {
            None => DiscardPolicy::Unspecified,
            Some(Discard::Old) => DiscardPolicy::Old,
            Some(Discard::New | Discard::NewPerSubject) => DiscardPolicy::New,
        });
        let mut spec = StreamSpec {
            name,
            subjects: flags.subject.concat(),
            description: flags.description.unwrap_or_default(),
            limits: Some(limits),
            max_per_subject: narrow(number(flags.max_per_subject).unwrap_or(0), "a limit per subject")?,
            deny_delete: flags.deny_delete,
            deny_purge: flags.deny_purge,
            allow_rollup: flags.allow_rollup.unwrap_or_default(),
            duplicate_window_us: flags.duplicate_window.map(micros),
            duplicate_ids_max: flags.duplicate_ids.map(|n| narrow(n, "a number of ids")).transpose()?,
            metadata: unique_keys(flags.metadata)?,
            sources: flags.source.into_iter().flatten().collect(),
            placement: (!flags.placement.is_empty()).then(|| combine(flags.placement.concat())),
            ..self.spec
        };
        if flags.discard == Some(Discard::NewPerSubject) {
            spec.discard_new_per_subject = true;
            paths.push("discard_new_per_subject".to_owned());
        }
        Ok((spec, paths))
    }
}

impl CreateArgs {
    pub(super) fn spec(self) -> Result<(StreamSpec, Format), Failure> {
        let (spec, _) = self.settings.read(self.name)?;
        let spec = StreamSpec {
            shards: self.shards,
            replicas: self.replicas.unwrap_or_default(),
            partitioning: Some(self.partition_by),
            dedicated: self.dedicated,
            retention: match self.retention {
                Retention::Limits => RetentionPolicy::Limits,
                Retention::Interest => RetentionPolicy::Interest,
                Retention::WorkQueue => RetentionPolicy::WorkQueue,
            }
            .into(),
            counters: self.counters,
            transform: self.subject_transform,
            // Send the default as 0, as the server stores it.
            first_sequence: if self.first_sequence == 1 {
                0
            } else {
                self.first_sequence
            },
            ..spec
        };
        Ok((spec, self.format.format))
    }
}

impl EditArgs {
    pub(super) fn change(self) -> Result<Edit, Failure> {
        let (mut spec, mut paths) = self.settings.read(self.name)?;
        let metadata = Metadata {
            set: std::mem::take(&mut spec.metadata),
            removed: self.remove_metadata,
        };
        if let Some(key) = metadata.removed.iter().find(|key| metadata.set.contains_key(*key)) {
            return Err(Failure::usage(format!(
                "the metadata key {key:?} cannot be both set and removed"
            )));
        }
        if metadata.set.is_empty() && !metadata.removed.is_empty() {
            paths.push("metadata".to_owned());
        }
        paths.extend(self.replicas.map(|_| "replicas".to_owned()));
        paths.extend(self.dedicated.map(|_| "dedicated".to_owned()));
        paths.extend(self.shards.map(|_| "shards".to_owned()));
        spec.shards = self.shards.unwrap_or_default();
        spec.replicas = self.replicas.unwrap_or_default();
        spec.dedicated = self.dedicated.unwrap_or_default();
        if paths.is_empty() {
            return Err(
                Failure::usage("no setting to change was given").hint("pass a setting, such as --max-age 7days")
            );
        }
        Ok(Edit {
            spec,
            paths,
            metadata,
            expected_revision: self.expected_revision,
            no_wait: self.no_wait,
            within: self.within,
            yes: self.yes,
            format: self.format.format,
        })
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use clap::{Command, Parser as _};

    #[derive(Debug, clap::Parser)]
    struct Line {
        #[command(flatten)]
        args: EditArgs,
    }

    #[test]
    fn edit_mask_lists_the_given_flags() {
        let line = "edit s --max-age 7days --max-bytes none --discard new --metadata a=b";
        let edit = Line::try_parse_from(line.split(' ')).unwrap().args.change().unwrap();
        assert!(!edit.moves_replicas());
        let (spec, paths, revision) = (edit.spec, edit.paths, edit.expected_revision);
        assert_eq!(
            paths,
            ["limits.max_age_us", "limits.max_bytes", "limits.discard", "metadata"]
        );
        let limits = spec.limits.unwrap();
        assert_eq!((limits.max_age_us, limits.max_bytes), (Some(604_800_000_000), None));
        assert_eq!(limits.discard(), DiscardPolicy::New);
        assert_eq!((edit.metadata.set["a"].as_str(), revision), ("b", None));
        assert!(Line::try_parse_from(["edit", "s"]).unwrap().args.change().is_err());
    }

    #[test]
    fn every_flag_in_the_table_exists() {
        for augment in [CreateArgs::augment_args, EditArgs::augment_args] {
            let command = augment(Command::new("stream"));
            for flag in STREAM.iter().filter_map(|option| option.flag) {
                assert!(
                    command.get_arguments().any(|arg| arg.get_long() == Some(flag)),
                    "{flag}"
                );
            }
        }
    }

    #[test]
    fn every_editable_flag_sets_its_option_and_no_other() {
        for option in STREAM.iter().filter(|option| option.is_editable) {
            let Some(flag) = option.flag else { continue };
            let parse = |value| Line::try_parse_from(["edit", "s", &format!("--{flag}{value}")]).ok();
            let line = ["", "=5s", "=5", "=new", "=zone=a", "=mirrored", "=zstd"]
                .into_iter()
                .find_map(parse);
            let mut edit = line.expect(flag).args.change().unwrap();
            edit.spec.metadata = edit.metadata.set;
            let set = STREAM.iter().filter(|option| option.value(&edit.spec).is_set());
            assert_eq!(set.map(|option| option.path).collect::<Vec<_>>(), ["name", option.path]);
            assert_eq!(edit.paths, [option.path]);
        }
    }

    #[test]
    fn subjects_are_a_list_or_repeated() {
        let line = r"edit s --subjects a.>,b --subject c\,d --metadata k=v,w";
        let edit = Line::try_parse_from(line.split(' ')).unwrap().args.change().unwrap();
        assert_eq!(edit.spec.subjects, ["a.>", "b", "c,d"]);
        assert_eq!(edit.metadata.set["k"], "v,w", "free text");
        for bad in ["--metadata a=1 --metadata a=2", "--metadata a=1 --remove-metadata a"] {
            let line = format!("edit s {bad}");
            assert!(
                Line::try_parse_from(line.split(' ')).unwrap().args.change().is_err(),
                "{bad}"
            );
        }
    }

    #[test]
    fn replicas_and_placements() {
        let line = "edit s --replicas 5 --placement zone=a,b --placement tag:disk=ssd";
        let edit = Line::try_parse_from(line.split(' ')).unwrap().args.change().unwrap();
        assert!(edit.moves_replicas());
        let (spec, paths) = (edit.spec, edit.paths);
        assert_eq!(paths, ["placement", "replicas"]);
        let placement = spec.placement.unwrap();
        assert_eq!(
            (placement.zones, spec.replicas),
            (vec!["a".to_owned(), "b".to_owned()], 5)
        );
        assert_eq!(placement.tags["disk"], "ssd");
        let tag = |key: &str, value: &str| Constraint::Tag(key.into(), value.into());
        let zones = Constraint::Zones(vec!["a".into(), "b".into()]);
        assert_eq!(placement_of("any"), Ok(vec![Constraint::Any]));
        assert_eq!(
            placement_of("tag:disk=ssd, rack=7,zone=a,b"),
            Ok(vec![tag("disk", "ssd"), tag("rack", "7"), zones])
        );
        for bad in "a,b tag:=x disk=ssd any,zone=a zone=a,disk=ssd tag:a=b,c".split(' ') {
            assert!(placement_of(bad).unwrap_err().contains("zone=NAME"), "{bad}");
        }
        assert!(Line::try_parse_from(["edit", "s", "--replicas", "8"]).is_err());
    }

    fn placement_of(text: &str) -> Result<PlacementArg, String> {
        placement(text)
    }

    #[test]
    fn partitionings() {
        assert_eq!(
            partitioning("tokens:1,3").unwrap().by,
            Some(By::SubjectTokens(proto::BySubjectTokens { positions: vec![1, 3] }))
        );
        assert!(partitioning("tokens:").is_err() && partitioning("subjects").is_err());
    }
}
