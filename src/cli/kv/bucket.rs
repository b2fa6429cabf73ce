//! `mainstem kv create`, `edit` and `info`.

use std::num::NonZeroUsize;
use std::time::Duration;

use clap::Args;
use serde::Serialize;

use super::failure;
use crate::client::model::micros;
use crate::client::proto::{Stream, StreamSpec};
use crate::client::{BucketSettings, Client, EXPIRE_DELETE_MARKERS, StreamConfig};
use crate::confirm::confirm;
use crate::failure::Failure;
use crate::output::{self, Format};
use crate::stream::losses::Losses;
use crate::stream::show::{qualify_total, unreachable_shards};
use crate::units::{self, show_count, show_duration_us, show_size, show_time_us};

/// The shortest `--max-age` and `--marker-ttl` that the server accepts.
const MAX_AGE_MIN: Duration = Duration::from_millis(100);
const MARKER_TTL_MIN: Duration = Duration::from_secs(1);

fn max_age(text: &str) -> Result<Duration, String> {
    let age = if text == "0" {
        Duration::ZERO
    } else {
        units::duration(text)?
    };
    if !age.is_zero() && age < MAX_AGE_MIN {
        return Err(format!("the minimum is {MAX_AGE_MIN:?}; 0 means no limit"));
    }
    Ok(age)
}

fn marker_ttl(text: &str) -> Result<Duration, String> {
    let ttl = units::duration(text)?;
    if ttl < MARKER_TTL_MIN {
        return Err(format!("the minimum is {MARKER_TTL_MIN:?}"));
    }
    Ok(ttl)
}

fn value_size(text: &str) -> Result<u32, String> {
    u32::try_from(units::size(text)?).map_err(|_| "the size is too large".to_owned())
}

#[derive(Debug, Args)]
pub(super) struct CreateArgs {
    /// Bucket name
    bucket: String,
    /// Revisions to keep per key, 1 to 64
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=64))]
    history: u32,
    /// Number of replicas [default: 3, or one per node in a smaller cluster]
    #[arg(long, value_name = "N")]
    replicas: Option<u32>,
    /// Number of shards; cannot be changed later
    #[arg(long, value_name = "N", default_value_t = 1)]
    shards: u32,
    /// Expire values this long after they were written [default: never]
    #[arg(long, visible_alias = "ttl", value_name = "DURATION", value_parser = max_age)]
    max_age: Option<Duration>,
    /// How long to keep the delete marker of a removed or expired key; the key's history expires with it [default: 1h]
    #[arg(long, value_name = "DURATION", value_parser = marker_ttl)]
    marker_ttl: Option<Duration>,
    /// Maximum size of a value, including its key
    #[arg(long, value_name = "SIZE", value_parser = value_size)]
    max_value_size: Option<u32>,
    /// With `mirrored`, writes and locks also wait for a standby region
    #[arg(long, value_name = "MODE")]
    durability: Option<crate::region::durability::Level>,
}

#[derive(Debug, Args)]
pub(super) struct EditArgs {
    /// Bucket name
    bucket: String,
    /// Number of replicas
    #[arg(long, value_name = "N", value_parser = units::replicas())]
    replicas: Option<u32>,
    /// Expire values this long after they were written, including existing values; 0 for never
    #[arg(long, visible_alias = "ttl", value_name = "DURATION", value_parser = max_age)]
    max_age: Option<Duration>,
    /// How long to keep new delete markers; a key's history expires with its marker
    #[arg(long, value_name = "DURATION", value_parser = marker_ttl)]
    marker_ttl: Option<Duration>,
    /// Maximum size of a value, including its key; 0 for the server's limit
    #[arg(long, value_name = "SIZE", value_parser = value_size)]
    max_value_size: Option<u32>,
    /// With `mirrored`, writes and locks also wait for a standby region
    #[arg(long, value_name = "MODE")]
    durability: Option<crate::region::durability::Level>,
    /// Revisions to keep per key, 1 to 64; a lower value deletes the older revisions
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=64))]
    history: Option<u32>,
    /// Do not ask for confirmation when --history or --max-age deletes revisions
    #[arg(long, short = 'y', alias = "force", short_alias = 'f')]
    yes: bool,
    /// Accepted only to explain that it cannot be changed
    #[arg(long, hide = true)]
    shards: Option<u32>,
}

/// Returns a hint on how to copy a bucket into one with a different `--shards`.
fn copy_hint(bucket: &str) -> String {
    format!(
        "--shards cannot be changed. Create another bucket and copy the values: mainstem kv keys {bucket} | while read \
         -r key; do mainstem kv get {bucket} \"$key\" | mainstem kv put NEW_BUCKET \"$key\"; done"
    )
}

/// Returns a bucket's settings as flag names and values. The second, `--shards`, is immutable.
fn flags(spec: &StreamSpec) -> [(&'static str, String); 6] {
    let limits = spec.limits.unwrap_or_default();
    let or_none = |text: Option<String>| text.unwrap_or_else(|| "none".to_owned());
    let max_value_size = limits.max_message_bytes.map(|bytes| show_size(bytes.into()));
    [
        ("--history", spec.max_per_subject.to_string()),
        ("--shards", spec.shards.max(1).to_string()),
        ("--replicas", spec.replicas.max(1).to_string()),
        ("--max-age", or_none(limits.max_age_us.map(show_duration_us))),
        ("--marker-ttl", or_none(spec.delete_marker_ttl_us.map(show_duration_us))),
        ("--max-value-size", or_none(max_value_size)),
    ]
}

async fn stream_of(client: &Client, bucket: &str) -> Result<Stream, Failure> {
    let stream = client.bucket_stream(bucket).await;
    stream.map_err(|error| failure(bucket, error))
}

impl CreateArgs {
    pub(super) async fn run(self, client: &Client) -> Result<(), Failure> {
        let bucket = &self.bucket;
        let settings = BucketSettings {
            history: self.history,
            replicas: self.replicas.unwrap_or_default(),
            shards: self.shards,
            durability: self.durability.map(Into::into).unwrap_or_default(),
            max_age: self.max_age.filter(|age| !age.is_zero()),
            marker_ttl: self.marker_ttl,
            max_value_bytes: self.max_value_size.filter(|size| *size > 0),
        };
        let name = settings.stream_spec(bucket).name;
        let duplicate = crate::stream::warnings::for_duplicate(client, &name).await;
        let error = match client.create_bucket(bucket, settings.clone()).await {
            Ok(()) => {
                if let Some(warning) = duplicate {
                    output::warning(warning);
                }
                return output::line(format!("bucket {bucket} is ready"));
            }
            Err(error) if error.reason == "STREAM_DIFFERS" => error,
            Err(error) => return Err(failure(bucket, error)),
        };
        let current = stream_of(client, bucket).await?.spec.unwrap_or_default();
        let settings = settings.replicas(self.replicas.unwrap_or(current.replicas));
        let (existing, requested) = (flags(&current), flags(&settings.stream_spec(bucket)));
        let pairs = existing.iter().zip(&requested).filter(|(is, wanted)| is != wanted);
        let differences: Vec<String> = pairs
            .map(|((flag, is), (_, wanted))| format!("{flag} is {is}, not {wanted}"))
            .collect();
        let mut failure = Failure::from(error);
        if differences.is_empty() {
            // The bucket's stream was edited directly, so no bucket flag explains the difference.
            return Err(failure);
        }
        let differences = differences.join("; ");
        failure.message = format!("bucket {bucket:?} exists with other settings: {differences} [STREAM_DIFFERS]");
        if existing[1] == requested[1] {
            return Err(failure.hint(format!("`mainstem kv edit {bucket}` changes them")));
        }
        Err(failure.hint(copy_hint(bucket)))
    }
}

impl EditArgs {
    pub(super) async fn run(self, client: &Client) -> Result<(), Failure> {
        let bucket = &self.bucket;
        let stream = stream_of(client, bucket).await?;
        let spec = stream.spec.clone().unwrap_or_default();
        if self.shards.is_some_and(|wanted| wanted != spec.shards) {
            let message = format!("bucket {bucket:?} was created with --shards {}", spec.shards);
            return Err(Failure::usage(message).hint(copy_hint(bucket)));
        }
        let unchanged = StreamConfig::new(&spec.name);
        let mut config = unchanged.clone();
        // A repeated edit must wait for the standby, which may not have the first one.
        let is_needed = |history: &u32| *history != spec.max_per_subject || spec.is_mirrored();
        if let Some(history) = self.history.filter(is_needed) {
            let keeps_all = (1..=history).contains(&spec.max_per_subject);
            let question = format!(
                "Keep only the last {history} revisions of each key in bucket {bucket}, and delete the others?"
            );
            confirm(self.yes || keeps_all, &question)?;
            config = config.max_per_subject(history);
        }
        if let Some(replicas) = self.replicas {
            config = config.replicas(replicas);
        }
        if let Some(level) = self.durability {
            config = config.durability(level.into());
        }
        if let Some(age) = self.max_age {
            let mut wanted = spec.clone();
            wanted.limits.get_or_insert_default().max_age_us = Some(micros(age));
            Losses::review(client, &wanted, &["limits.max_age_us".to_owned()], self.yes).await?;
            config = config.max_age(Some(age).filter(|age| !age.is_zero()));
        }
        if let Some(size) = self.max_value_size {
            config = config.max_message_bytes(Some(size).filter(|size| *size > 0));
        }
        if let Some(ttl) = self.marker_ttl {
            config = config.marker_ttl(ttl);
            if !expires_delete_markers(&spec) {
                for (key, value) in &spec.metadata {
                    config = config.metadata(key, value);
                }
                config = config.metadata(EXPIRE_DELETE_MARKERS, "true");
            }
        }
        if config == unchanged && self.history.is_some() {
            return show(bucket, stream, Format::Table);
        }
        if config == unchanged {
            let message = "no setting to change was given; use --history, --replicas, --max-age, --marker-ttl, --max-value-size or --durability";
            return Err(Failure::usage(message));
        }
        let edited = client.meaning(&stream).edit_stream(config).await;
        let edited = edited.map_err(|error| failure(bucket, error))?;
        show(bucket, edited, Format::Table)
    }
}

fn expires_delete_markers(spec: &StreamSpec) -> bool {
    let policy = spec.metadata.get(EXPIRE_DELETE_MARKERS);
    spec.delete_marker_ttl_us.is_some() && policy.is_some_and(|policy| policy == "true")
}

pub(super) async fn info(client: &Client, bucket: &str, format: Format) -> Result<(), Failure> {
    show(bucket, stream_of(client, bucket).await?, format)
}

/// The output of `kv info`.
#[derive(Debug, Serialize)]
struct BucketJson {
    bucket: String,
    stream: String,
    history: u32,
    shards: u32,
    replicas: u32,
    max_age_us: Option<u64>,
    marker_ttl_us: Option<u64>,
    delete_markers_expire: bool,
    max_value_bytes: Option<u32>,
    revisions: u64,
    bytes: u64,
    /// The number of shards that the totals omit. Absent if the totals are complete.
    #[serde(skip_serializing_if = "Option::is_none")]
    unreachable_shards: Option<NonZeroUsize>,
    created_us: u64,
}

fn show(bucket: &str, stream: Stream, format: Format) -> Result<(), Failure> {
    let revisions: u64 = stream.shards.iter().map(|shard| shard.messages).sum();
    let bytes: u64 = stream.shards.iter().map(|shard| shard.bytes).sum();
    let unreachable_shards = NonZeroUsize::new(unreachable_shards(&stream));
    let revisions_text = qualify_total(&stream, format!("{}, including markers", show_count(revisions)));
    let size = qualify_total(&stream, show_size(bytes));
    let spec = stream.spec.unwrap_or_default();
    if format == Format::Json {
        let limits = spec.limits.unwrap_or_default();
        return output::json(&BucketJson {
            bucket: bucket.to_owned(),
            stream: spec.name.clone(),
            history: spec.max_per_subject,
            shards: spec.shards,
            replicas: spec.replicas,
            max_age_us: limits.max_age_us,
            marker_ttl_us: spec.delete_marker_ttl_us,
            delete_markers_expire: expires_delete_markers(&spec),
            max_value_bytes: limits.max_message_bytes,
            revisions,
            bytes,
            unreachable_shards,
            created_us: stream.created_us,
        });
    }
    let delete_markers = if expires_delete_markers(&spec) {
        "expire after the marker TTL"
    } else {
        "stay until `mainstem kv compact`"
    };
    let mut pairs = vec![("bucket", bucket.to_owned()), ("stream", spec.name.clone())];
    pairs.extend(flags(&spec).map(|(flag, value)| (flag.trim_start_matches('-'), value)));
    pairs.extend(crate::stream::show::durability(&spec, stream.durability_lowered));
    pairs.extend([
        ("delete markers", delete_markers.to_owned()),
        ("revisions", revisions_text),
        ("size", size),
        ("created", show_time_us(stream.created_us)),
    ]);
    output::data(output::pairs(&pairs).as_bytes())
}
