//! Compares a file with the cluster. Planning changes nothing.

use std::collections::{BTreeMap, BTreeSet};

use mainstem_protocol::kv::format::LockValue;
use mainstem_protocol::wire::jetstream_keys::CONFIG_KEY;

use super::file::{File, Key, Named, Settings};
use super::overlaps::Overlaps;
use super::settings::{Spec, bucket_of, is_set_aside};
use super::step::{Action, Step, sort_by_phase};
use crate::client::proto::{self, ConsumerSpec, Stream, StreamSpec};
use crate::client::{BucketSettings, Client, Start};
use crate::consumer::spec::keeps_subjects;
use crate::failure::Failure;
use crate::lock::DEFAULT_LOCK_BUCKET;
use crate::output;
use crate::stream::losses::Losses;
use crate::stream::remainders;
use crate::stream::show::unreachable_shards;
use crate::suggest::typo_distance;
use crate::units::show_quantity;

const OBJECT_STORE_PREFIX: &str = "OBJ_";
/// Number of each shard's newest values that are searched for a lock.
const SEARCHED_VALUES: u64 = 10_000;

pub(super) struct Planner<'a> {
    pub client: &'a Client,
    pub file: &'a File,
    pub namespace: String,
    steps: Vec<Step>,
}

/// A spec with the file's settings.
struct Merged<S> {
    /// The spec to send. It has no defaults, because some of them depend on the cluster.
    requested: S,
    stored: S,
    /// The fields that change, and their descriptions.
    paths: Vec<String>,
    details: Vec<String>,
}

fn target_of(spec: &StreamSpec) -> String {
    bucket_of(spec).map_or_else(|| format!("stream {}", spec.name), |name| format!("bucket {name}"))
}

/// Returns the streams of the namespace, by name.
pub(super) async fn streams(client: &Client) -> Result<BTreeMap<String, Stream>, Failure> {
    let streams = client.list_streams("").await?.into_iter();
    Ok(streams
        .filter_map(|stream| Some((stream.spec.as_ref()?.name.clone(), stream)))
        .collect())
}

impl<'a> Planner<'a> {
    pub async fn plan(client: &'a Client, file: &'a File, namespace: String) -> Result<Vec<Step>, Failure> {
        let mut planner = Self {
            client,
            file,
            namespace,
            steps: Vec::new(),
        };
        planner.plan_streams().await?;
        planner.plan_access().await?;
        sort_by_phase(&mut planner.steps);
        Ok(planner.steps)
    }

    pub fn add(&mut self, target: String, details: Vec<String>, action: Action) -> &mut Step {
        self.steps.push(Step {
            target,
            details,
            loss: None,
            action,
        });
        self.steps.last_mut().expect("a step was added")
    }

    /// Has the server validate `specs`. `key_of` finds the key of an invalid field.
    pub async fn check(&self, specs: proto::Specs, key_of: impl Fn(&str) -> &'a Key) -> Result<proto::Specs, Failure> {
        self.client.check_specs(specs).await.map_err(|error| {
            if error.code != tonic::Code::InvalidArgument {
                return error.into();
            }
            let detail = |name| error.details.metadata.get(name).unwrap_or(&error.message);
            self.file.mistake(key_of(detail("field")), detail("problem"))
        })
    }

    async fn merge<S: Spec>(
        &self,
        name: &'a Key,
        settings: &'a Settings,
        base: S,
        exists: bool,
    ) -> Result<Merged<S>, Failure> {
        let (mut requested, mut declared) = (base.clone(), Vec::new());
        for (key, value) in settings {
            let Some((_, option)) = base.options().find(|(known, _)| known == key.get_ref()) else {
                let known = Vec::from_iter(base.options().map(|(known, _)| known));
                let hint = match known
                    .iter()
                    .filter_map(|known| Some((typo_distance(key.get_ref(), known)?, known)))
                    .min()
                {
                    Some((_, similar)) => format!("did you mean {similar}?"),
                    None => format!("the settings are {}", known.join(", ")),
                };
                return Err(self.file.mistake(key, format!("unknown setting; {hint}")));
            };
            requested
                .set(option, value)
                .map_err(|error| self.file.mistake(key, error.to_string().trim_end()))?;
            declared.push((key, option));
        }
        let mut specs = proto::Specs::default();
        *S::slot(&mut specs) = Some(requested.clone());
        let key_of = |field: &str| {
            declared
                .iter()
                .find(|(_, option)| field.starts_with(option.path))
                .map_or(name, |(key, _)| *key)
        };
        let stored = S::slot(&mut self.check(specs, key_of).await?)
            .take()
            .unwrap_or_else(|| requested.clone());
        let (mut paths, mut details) = (Vec::new(), Vec::new());
        declared.sort_by_key(|(key, _)| key.span().start);
        for (key, option) in declared {
            let (old, new) = (base.get(option), stored.get(option));
            if !exists {
                details.push(format!("{key} = {new}"));
            } else if old != new && base.can_edit(option) {
                details.push(format!("{key}: {old} -> {new}"));
                paths.push(option.path.to_owned());
            } else if old != new && option.path != "start" {
                // The start position is exempt, because it applies only to a new consumer.
                return Err(self
                    .file
                    .mistake(key, format!("it is {old}, and cannot be changed after creation")));
            }
        }
        Ok(Merged {
            requested,
            stored,
            paths,
            details,
        })
    }

    async fn plan_streams(&mut self) -> Result<(), Failure> {
        let (sections, existing) = (&self.file.sections, streams(self.client).await?);
        let plain = sections.streams.iter().flatten().map(|(key, settings)| {
            (
                key,
                settings,
                StreamSpec {
                    name: key.to_string(),
                    ..StreamSpec::default()
                },
            )
        });
        let buckets = sections.buckets.iter().flatten();
        let buckets = buckets.map(|(key, settings)| (key, settings, BucketSettings::new().stream_spec(key.get_ref())));
        let (mut declared, nodes) = (BTreeMap::new(), self.client.server_info().await?.nodes.len().max(1));
        for (key, settings, mut new) in plain.chain(buckets) {
            new.namespace.clone_from(&self.namespace);
            let spec = self
                .plan_stream(key, settings, existing.get(&new.name), new, nodes)
                .await?;
            if declared.insert(spec.name.clone(), (key, spec)).is_some() {
                return Err(self.file.mistake(key, "the file also declares this bucket as a stream"));
            }
        }
        let omitted = existing
            .iter()
            .filter(|(name, stream)| !declared.contains_key(*name) && stream.written_in.is_empty());
        let mut omitted = Vec::from_iter(omitted.filter_map(|(_, stream)| stream.spec.as_ref()));
        let planned = Overlaps::of(declared.values().map(|(_, spec)| spec).chain(omitted.iter().copied()));
        for (key, spec) in declared.values() {
            if let Some(other) = planned.find(spec) {
                return Err(self
                    .file
                    .mistake(key, format!("its subjects overlap those of {}", target_of(other))));
            }
        }
        self.order_by_dependencies(&existing);
        let sources = declared.values().flat_map(|(_, spec)| &spec.sources);
        let sources = BTreeSet::from_iter(sources.map(|source| &source.stream));
        omitted.retain(|spec| !sources.contains(&spec.name));
        let Some(consumers) = &sections.consumers else {
            return self.plan_removals(omitted).await;
        };
        let is_known = |name: &String| declared.contains_key(name) || existing.contains_key(name);
        if let Some(stream) = consumers.keys().find(|key| !is_known(key.get_ref())) {
            return Err(self
                .file
                .mistake(stream, "there is no such stream in the file or in the cluster"));
        }
        let undeclared = consumers
            .keys()
            .map(Key::get_ref)
            .filter(|name| !declared.contains_key(*name));
        for stream in declared.keys().chain(undeclared) {
            self.plan_consumers(stream, existing.get(stream), consumers.get(stream.as_str()))
                .await?;
        }
        let unused = omitted
            .into_iter()
            .filter(|spec| !consumers.contains_key(spec.name.as_str()));
        self.plan_removals(unused.collect()).await
    }

    /// Puts the streams last that have sources, or that take subjects from another stream.
    fn order_by_dependencies(&mut self, existing: &BTreeMap<String, Stream>) {
        let existing = Overlaps::of(existing.values().flat_map(|stream| &stream.spec));
        self.steps.sort_by_cached_key(|step| {
            if let Action::UpdateStream(stream, _) = &step.action
                && let Some(spec) = &stream.spec
            {
                return existing.find(spec).is_some();
            }
            matches!(&step.action, Action::CreateStream(spec) if !spec.sources.is_empty())
        });
    }

    /// Returns the spec that the stream will have.
    async fn plan_stream(
        &mut self,
        key: &'a Key,
        settings: &'a Settings,
        current: Option<&Stream>,
        new: StreamSpec,
        nodes: usize,
    ) -> Result<StreamSpec, Failure> {
        let base = current.and_then(|stream| stream.spec.clone()).unwrap_or(new);
        let (target, replicas_max) = (target_of(&base), nodes.max(base.replicas as usize));
        let Merged {
            requested,
            stored,
            mut paths,
            mut details,
        } = self.merge(key, settings, base, current.is_some()).await?;
        if let Some(next) = current
            .map(|stream| &stream.next_standby)
            .filter(|next| !next.is_empty())
            && settings.contains_key("standby")
            && !paths.iter().any(|path| path == "standby")
        {
            details.push(format!("standby: cancel the change to {next}"));
            paths.push("standby".to_owned());
        }
        if let Some((key, _)) = settings
            .get_key_value("replicas")
            .filter(|_| stored.replicas as usize > replicas_max)
        {
            return Err(self.file.mistake(
                key,
                format!("the cluster has only {}", show_quantity(nodes as u64, "node")),
            ));
        }
        for (name, option) in stored
            .options()
            .filter(|(_, option)| option.path.starts_with("limits.max_"))
        {
            let is_set = stored.get(option) != StreamSpec::default().get(option);
            if is_set && current.is_some() && !settings.contains_key(name) {
                let value = stored.get(option);
                output::status(format_args!(
                    "{target} keeps {name} = {value}, which the file omits; \"none\" removes it"
                ));
            }
        }
        match current {
            None => _ = self.add(target, details, Action::CreateStream(Box::new(requested))),
            Some(_) if paths.is_empty() => {}
            Some(Stream { written_in, .. }) if !written_in.is_empty() => {
                return Err(self.file.mistake(
                    key,
                    format!("cluster {written_in} writes this stream; apply the file there"),
                ));
            }
            Some(current) => {
                let losses = Losses::estimate(self.client, &stored, &paths).await?;
                let had_copies = current.spec.as_ref().is_some_and(|spec| spec.replicas > 1);
                let loses_copies = had_copies && stored.replicas == 1 && paths.iter().any(|path| path == "replicas");
                let copies = loses_copies.then(|| "all but one copy of each message".to_owned());
                let omitted = remainders::omitted(self.client, &stored, &paths).await?;
                let loss = losses.map(|losses| losses.count()).or(copies).or(omitted);
                let stream = Box::new(Stream {
                    spec: Some(stored.clone()),
                    ..current.clone()
                });
                self.add(target, details, Action::UpdateStream(stream, paths)).loss = loss;
            }
        }
        Ok(stored)
    }

    async fn plan_consumers(
        &mut self,
        stream: &str,
        existing: Option<&Stream>,
        declared: Option<&'a Named<Settings>>,
    ) -> Result<(), Failure> {
        let retention = existing
            .and_then(|stream| stream.spec.as_ref())
            .map(StreamSpec::retention);
        let loss = (retention == Some(proto::RetentionPolicy::Interest))
            .then(|| "the messages that no consumer needs afterwards".to_owned());
        let writer = existing
            .map(|stream| &stream.written_in)
            .filter(|writer| !writer.is_empty());
        let listed = if existing.is_some() {
            self.client.list_consumers(stream).await?
        } else {
            Vec::new()
        };
        let mut omitted = BTreeMap::from_iter(
            listed
                .into_iter()
                .filter_map(|one| Some((one.spec.as_ref()?.name.clone(), one))),
        );
        for (key, settings) in declared.into_iter().flatten() {
            let current = omitted.remove(key.get_ref()).and_then(|consumer| consumer.spec);
            let (target, exists) = (format!("consumer {stream}/{key}"), current.is_some());
            let base = ConsumerSpec {
                namespace: self.namespace.clone(),
                stream: stream.to_owned(),
                name: key.to_string(),
                ..current.unwrap_or_default()
            };
            let merged = self.merge(key, settings, base.clone(), exists).await?;
            if let Some(writer) = writer.filter(|_| !exists || !merged.paths.is_empty()) {
                return Err(self
                    .file
                    .mistake(key, format!("cluster {writer} writes {stream}; apply the file there")));
            }
            if !exists {
                self.add(target, merged.details, Action::CreateConsumer(merged.requested));
            } else if !merged.paths.is_empty() {
                self.add(
                    target,
                    merged.details,
                    Action::UpdateConsumer(merged.requested, merged.paths),
                )
                .loss = loss.clone().filter(|_| !keeps_subjects(&base, &merged.stored));
            }
        }
        for (name, consumer) in omitted
            .into_iter()
            .filter(|(_, consumer)| is_durable(consumer) && writer.is_none())
        {
            self.add(
                format!("consumer {stream}/{name}"),
                Vec::new(),
                Action::DeleteConsumer(consumer),
            )
            .loss
            .clone_from(&loss);
        }
        Ok(())
    }

    /// Describes a stream if it is of a kind that programs or the server create for themselves.
    async fn kind_owned_by_programs(&self, spec: &StreamSpec) -> Result<Option<&'static str>, Failure> {
        Ok(match bucket_of(spec) {
            _ if is_set_aside(spec) => Some("set aside"),
            _ if spec.explicit_shards => Some("a Kafka topic"),
            _ if spec.name.starts_with(OBJECT_STORE_PREFIX) => Some("a NATS object store"),
            _ if spec.metadata.contains_key(CONFIG_KEY) => Some("managed by NATS clients"),
            Some(bucket) if bucket == DEFAULT_LOCK_BUCKET || self.has_locks(spec).await? => Some("used for locks"),
            Some(_) | None => None,
        })
    }

    /// Returns whether one of a bucket's newest values is a lock. A holder renews its lock continually.
    async fn has_locks(&self, spec: &StreamSpec) -> Result<bool, Failure> {
        let reader = self.client.reader(&spec.name).from(Start::Last(SEARCHED_VALUES));
        let mut reader = match reader.stop_at_tail().open().await {
            Err(error) if error.is_access_denied() => return Ok(false),
            reader => reader?,
        };
        while let Some(batch) = reader.next_batch().await? {
            if (&batch)
                .into_iter()
                .any(|(_, message)| LockValue::decode(message.payload).is_some())
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    async fn plan_removals(&mut self, omitted: Vec<&StreamSpec>) -> Result<(), Failure> {
        let sections = &self.file.sections;
        for spec in omitted {
            let section = if bucket_of(spec).is_some() {
                &sections.buckets
            } else {
                &sections.streams
            };
            if section.is_none() {
                continue;
            }
            if let Some(kind) = self.kind_owned_by_programs(spec).await? {
                output::status(format_args!(
                    "{} is {kind}, so --prune spares it; `mainstem stream rm {}` removes it",
                    target_of(spec),
                    spec.name
                ));
            } else {
                let stream = self.client.get_stream(&spec.name).await?;
                let messages = if unreachable_shards(&stream) == 0 {
                    show_quantity(stream.shards.iter().map(|shard| shard.messages).sum(), "message")
                } else {
                    "an unknown number of messages".to_owned()
                };
                self.add(target_of(spec), Vec::new(), Action::DeleteStream(Box::new(stream)))
                    .loss = Some(messages);
            }
        }
        Ok(())
    }
}

/// Returns `false` for a consumer that removes itself or belongs to a Kafka group. Applications create those, so
/// they are neither pruned nor exported.
pub(super) fn is_durable(consumer: &proto::Consumer) -> bool {
    consumer
        .spec
        .as_ref()
        .is_some_and(|spec| spec.inactive_us.is_none() && spec.kafka_group.is_empty())
}
