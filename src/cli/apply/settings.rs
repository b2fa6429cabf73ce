//! Converts the options of streams and consumers to and from TOML. A key is the name of the option's flag.

use std::collections::BTreeMap;
use std::error::Error;

use serde::{Deserialize, Serialize};
use toml::Value as Toml;

use crate::client::model::limits::ACK_PENDING_MAX;
use crate::client::model::micros;
use crate::client::proto::{self, ConsumerSpec, StreamSpec, partitioning::By, start_position::At};
use crate::client::wire::options::{CONSUMER, STREAM, Slot, SpecOption, Unit, Value};
use crate::client::wire::topics::IMPORTED_ENDS;
use crate::client::{BucketName, EXPIRE_DELETE_MARKERS};
use crate::consumer::spec::limit;
use crate::stream::spec as flags;
use crate::units;

type Parsed<T> = Result<T, Box<dyn Error>>;

/// The values of protocol enums, from 1.
const DISCARD: &[&str] = &["old", "new"];
const RETENTION: &[&str] = &["limits", "interest", "work-queue"];

#[derive(Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Placement {
    zones: Vec<String>,
    tags: BTreeMap<String, String>,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Source {
    cluster: String,
    stream: String,
    filter: String,
    subject: String,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Transform {
    filter: String,
    subject: String,
}

/// The settings of a stream or a consumer.
pub(super) trait Spec: Clone + 'static {
    const TABLE: &'static [SpecOption<Self>];

    /// Returns the option's key, unless a file cannot set the option.
    fn key(&self, option: &SpecOption<Self>) -> Option<&'static str>;

    fn set(&mut self, option: &SpecOption<Self>, value: &Toml) -> Parsed<()>;

    /// Returns the spec's place in a request for validation.
    fn slot(specs: &mut proto::Specs) -> &mut Option<Self>;

    /// Returns the key and option of each setting.
    fn options(&self) -> impl Iterator<Item = (&'static str, &'static SpecOption<Self>)> {
        Self::TABLE
            .iter()
            .filter_map(|option| Some((self.key(option)?, option)))
    }

    fn get(&self, option: &SpecOption<Self>) -> Toml {
        to_toml(option.value(self))
    }

    fn can_edit(&self, option: &SpecOption<Self>) -> bool {
        option.is_editable
    }
}

/// Returns the name of the bucket that a stream stores.
pub(super) fn bucket_of(spec: &StreamSpec) -> Option<&str> {
    BucketName::of_stream(&spec.name).map(BucketName::as_str)
}

/// Returns whether a stream is a copy that was set aside when two regions diverged.
pub(super) fn is_set_aside(spec: &StreamSpec) -> bool {
    let suffix = spec.name.rsplit_once("-aside-").map(|(_, number)| number);
    spec.subjects.is_empty() && suffix.is_some_and(|number| number.parse::<u64>().is_ok())
}

impl Spec for StreamSpec {
    const TABLE: &'static [SpecOption<Self>] = STREAM;

    fn can_edit(&self, option: &SpecOption<Self>) -> bool {
        option.is_editable || (option.path == "shards" && self.explicit_shards)
    }

    fn key(&self, option: &SpecOption<Self>) -> Option<&'static str> {
        match (option.path, bucket_of(self)) {
            ("subjects" | "sources", _) => Some(option.path),
            ("kafka_config", None) => Some("kafka-config"),
            ("discard_new_per_subject", _) => Some("discard-new-per-subject"),
            ("max_per_subject", Some(_)) => Some("history"),
            ("delete_marker_ttl_us", Some(_)) => Some("marker-ttl"),
            ("limits.max_message_bytes", Some(_)) => Some("max-value-size"),
            _ => option.flag,
        }
    }

    fn set(&mut self, option: &SpecOption<Self>, value: &Toml) -> Parsed<()> {
        match option.path {
            "partitioning" => self.partitioning = Some(flags::partitioning(&text(value)?)?),
            "limits.discard" => self.limits.get_or_insert_default().discard = choice(value, DISCARD)?,
            "retention" => self.retention = choice(value, RETENTION)?,
            "duplicate_ids_max" => self.duplicate_ids_max = number(value, units::count)?,
            "first_sequence" => self.first_sequence = number(value, units::count)?.unwrap_or(0),
            "metadata" => self.metadata.append(&mut value.clone().try_into()?),
            "kafka_config" => {
                let imported = self.kafka_config.remove_entry(IMPORTED_ENDS);
                self.kafka_config = value.clone().try_into()?;
                self.kafka_config.remove(IMPORTED_ENDS);
                self.kafka_config.extend(imported);
            }
            "max_per_subject" if bucket_of(self).is_some() => {
                let history = number(value, units::count)?;
                let is_valid = |history: &u32| (1..=64).contains(history) || *history == self.max_per_subject;
                self.max_per_subject = Some(history.unwrap_or(0)).filter(is_valid).ok_or("expected 1 to 64")?;
            }
            "placement" if value.is_str() => self.placement = Some(flags::whole_placement(&text(value)?)?),
            "transform" if value.is_str() => self.transform = Some(flags::transform(&text(value)?)?),
            "sources" if value.get(0).unwrap_or(value).is_str() => {
                let sources = list(value)?
                    .into_iter()
                    .filter_map(|text| flags::source(&text).transpose());
                self.sources = sources.collect::<Result<_, _>>()?;
            }
            "placement" => {
                let Placement { zones, tags } = value.clone().try_into()?;
                self.placement = Some(proto::Placement { zones, tags });
            }
            "sources" => {
                let source = |Source {
                                  cluster,
                                  stream,
                                  filter,
                                  subject,
                              }| proto::StreamSource {
                    cluster,
                    stream,
                    filter,
                    subject,
                };
                self.sources = value
                    .clone()
                    .try_into::<Vec<Source>>()?
                    .into_iter()
                    .map(source)
                    .collect();
            }
            "transform" => {
                let Transform { filter, subject } = value.clone().try_into()?;
                self.transform = Some(proto::SubjectTransform { filter, subject });
            }
            _ => fill(option.slot.map(|slot| slot(self)), value)?,
        }
        Ok(())
    }

    fn slot(specs: &mut proto::Specs) -> &mut Option<Self> {
        &mut specs.stream
    }

    fn get(&self, option: &SpecOption<Self>) -> Toml {
        let mut value = to_toml(option.value(self));
        // The ends of an import describe this stream's messages, so they do not apply to another stream.
        if let ("kafka_config", Some(entries)) = (option.path, value.as_table_mut()) {
            entries.remove(IMPORTED_ENDS);
        }
        value
    }
}

impl Spec for ConsumerSpec {
    const TABLE: &'static [SpecOption<Self>] = CONSUMER;

    fn key(&self, option: &SpecOption<Self>) -> Option<&'static str> {
        if option.path == "filters" {
            Some(option.path)
        } else {
            option.flag
        }
    }

    fn set(&mut self, option: &SpecOption<Self>, value: &Toml) -> Parsed<()> {
        match option.path {
            "start" => {
                let from = choice(value, &["beginning", "new", "last-per-subject"])?;
                let at = Some(At::New(proto::New {}));
                (self.start, self.last_per_subject) = ((from == 2).then_some(proto::StartPosition { at }), from == 3);
            }
            "metadata" => self.metadata.append(&mut value.clone().try_into()?),
            "bytes_per_second" => self.bytes_per_second = number(value, units::size)?.unwrap_or(0),
            "max_ack_pending" => self.max_ack_pending = limit(&text(value)?, ACK_PENDING_MAX)?,
            "backoff_us" if value.as_str() == Some("none") => self.backoff_us.clear(),
            "replay" => self.replay = choice(value, &["instant", "original"])?,
            _ => fill(option.slot.map(|slot| slot(self)), value)?,
        }
        Ok(())
    }

    fn slot(specs: &mut proto::Specs) -> &mut Option<Self> {
        &mut specs.consumer
    }

    fn get(&self, option: &SpecOption<Self>) -> Toml {
        if option.path == "start" && self.last_per_subject {
            return "last-per-subject".into();
        }
        to_toml(option.value(self))
    }
}

fn text(value: &Toml) -> Parsed<String> {
    let text = value
        .as_str()
        .map(str::to_owned)
        .or(value.as_integer().map(|number| number.to_string()));
    Ok(text.ok_or_else(|| format!("expected a string or an integer, not {value}"))?)
}

/// Accepts a single string, which may have commas as on the command line.
fn list(value: &Toml) -> Parsed<Vec<String>> {
    match value.as_array() {
        Some(items) => items.iter().map(text).collect(),
        None => Ok(text(value)?.split(',').map(|item| item.trim().to_owned()).collect()),
    }
}

fn number<T: TryFrom<u64>>(value: &Toml, parse: fn(&str) -> Result<u64, String>) -> Parsed<Option<T>> {
    match &*text(value)? {
        "none" | "-1" => Ok(None),
        text => Ok(Some(
            parse(text)?.try_into().map_err(|_| format!("{text} is too large"))?,
        )),
    }
}

fn duration_us(text: &str) -> Result<u64, String> {
    units::duration(text).map(micros)
}

fn choice(value: &Toml, words: &[&str]) -> Parsed<i32> {
    let at = words.iter().position(|word| value.as_str() == Some(word));
    Ok(at.ok_or_else(|| format!("expected one of {words:?}, not {value}"))? as i32 + 1)
}

fn fill(slot: Option<Slot<'_>>, value: &Toml) -> Parsed<()> {
    match slot {
        Some(Slot::Name(slot) | Slot::Text(slot)) => *slot = text(value)?,
        Some(Slot::List(slot)) => *slot = list(value)?,
        Some(Slot::Count(slot)) => *slot = number(value, units::count)?.unwrap_or(0),
        Some(Slot::Limit(slot)) => *slot = number(value, units::count)?,
        Some(Slot::Size(slot)) => *slot = number(value, units::size)?,
        Some(Slot::SmallSize(slot)) => *slot = number(value, units::size)?,
        Some(Slot::Duration(slot)) => *slot = number(value, duration_us)?,
        Some(Slot::Durations(slot)) => {
            *slot = list(value)?
                .iter()
                .map(|step| duration_us(step))
                .collect::<Result<_, _>>()?
        }
        Some(Slot::Switch(slot)) => *slot = value.as_bool().ok_or("expected true or false")?,
        Some(Slot::Choice(slot, words)) => *slot = choice(value, words)?,
        Some(Slot::Time(_) | Slot::Start(_)) | None => return Err("a file cannot set this".into()),
    }
    Ok(())
}

/// Converts a struct, without its empty strings.
fn table(value: impl Serialize) -> Toml {
    let mut table = toml::Table::try_from(value).expect("all keys are strings");
    table.retain(|_, value| value.as_str() != Some(""));
    table.into()
}

fn to_toml(value: Value<'_>) -> Toml {
    let word = |words: &[&str], number: i32| words[number.max(1) as usize - 1].into();
    match value {
        Value::Switch(is_on) => is_on.into(),
        Value::Number { value: None, .. } | Value::Transform(None) => "none".into(),
        Value::Number {
            value: Some(us),
            unit: Unit::Micros,
            ..
        } => units::show_duration_us(us).into(),
        Value::Number {
            value: Some(number),
            unit,
            ..
        } => {
            let is_exact =
                |(shift, _): &(u32, &str)| unit == Unit::Bytes && number > 0 && number.trailing_zeros() >= *shift;
            match [(30, "GiB"), (20, "MiB"), (10, "KiB")].into_iter().find(is_exact) {
                Some((shift, name)) => format!("{}{name}", number >> shift).into(),
                None => i64::try_from(number).map_or_else(|_| number.to_string().into(), Toml::from),
            }
        }
        Value::Text(text) | Value::Choice { word: text, .. } => text.into(),
        Value::Subjects(all) | Value::Filters(all) => all.to_vec().into(),
        Value::Durations(steps) => Vec::from_iter(steps.iter().copied().map(units::show_duration_us)).into(),
        Value::Start(Some(proto::StartPosition { at: Some(At::New(_)) })) => "new".into(),
        // Any other position refers to the messages of one cluster.
        Value::Start(_) => "beginning".into(),
        Value::Pairs(pairs) => {
            let mut pairs = pairs.clone();
            // The server adds this key to every new bucket.
            pairs.remove(EXPIRE_DELETE_MARKERS);
            pairs.into()
        }
        Value::Discard(policy) => word(DISCARD, policy.into()),
        Value::Retention(policy) => word(RETENTION, policy.into()),
        Value::Durability(level) => level.word().into(),
        Value::Partitioning(partitioning) => match partitioning.and_then(|partitioning| partitioning.by.as_ref()) {
            None | Some(By::Subject(_)) => "subject".into(),
            Some(By::Key(_)) => "key".into(),
            Some(By::SubjectTokens(by)) => format!(
                "tokens:{}",
                Vec::from_iter(by.positions.iter().map(u32::to_string)).join(",")
            )
            .into(),
        },
        Value::Placement(placement) => {
            let proto::Placement { zones, tags } = placement.cloned().unwrap_or_default();
            table(Placement { zones, tags })
        }
        Value::Sources(sources) => {
            let source = |proto::StreamSource {
                              cluster,
                              stream,
                              filter,
                              subject,
                          }| {
                table(Source {
                    cluster,
                    stream,
                    filter,
                    subject,
                })
            };
            Vec::from_iter(sources.iter().cloned().map(source)).into()
        }
        Value::Transform(Some(transform)) => {
            let proto::SubjectTransform { filter, subject } = transform.clone();
            table(Transform { filter, subject })
        }
    }
}
