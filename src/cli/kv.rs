//! `mainstem kv`.

use std::io::{self, IsTerminal as _, Read as _, Write as _};
use std::time::Duration;

use clap::{Args, Subcommand};
use serde_json::{Map, Value};

use super::confirm::confirm;
use super::connect::{Connect, Globals};
use super::failure::{Exit, Failure};
use super::output::{self, Format, FormatArg, printable};
use super::units::{self, show_time_us};
use crate::client::{BucketSettings, ClientError, Entry};

/// Key-value buckets, with a history of each key
#[derive(Debug, Args)]
pub struct KvArgs {
    #[command(subcommand)]
    command: KvCommand,
    #[command(flatten)]
    connect: Connect,
}

#[derive(Debug, Args)]
struct Which {
    /// The bucket
    bucket: String,
    /// The key, e.g. `shop.currency`
    key: String,
}

#[derive(Debug, Subcommand)]
enum KvCommand {
    /// Create a bucket; creating the identical one again succeeds
    #[command(visible_alias = "add")]
    Create {
        /// Its name
        bucket: String,
        /// Values that are kept of each key, 1 to 64
        #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=64))]
        history: u32,
        /// Replicas of each value
        #[arg(long, value_name = "N", default_value_t = 1)]
        replicas: u32,
        /// Shards, over which the keys are distributed
        #[arg(long, value_name = "N", default_value_t = 1)]
        shards: u32,
        /// Values expire after this time [default: they stay]
        #[arg(long, value_name = "DURATION", value_parser = units::duration)]
        max_age: Option<Duration>,
        /// How long a key's expiry stays visible, also to watchers that were disconnected
        #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = units::duration)]
        marker_ttl: Duration,
    },
    /// List the buckets, or the keys of one
    #[command(visible_alias = "list")]
    Ls {
        /// The bucket
        bucket: Option<String>,
    },
    /// Print a value
    Get {
        #[command(flatten)]
        which: Which,
        #[command(flatten)]
        format: FormatArg,
    },
    /// Set a value, and print its revision
    Put {
        #[command(flatten)]
        which: Which,
        /// The value [default: what is on the standard input]
        value: Option<String>,
        /// Only if the key has no value
        #[arg(long, conflicts_with = "revision")]
        create: bool,
        /// Only if the key still has this revision
        #[arg(long, value_name = "N")]
        revision: Option<u64>,
        /// The value expires after this time, unless it is set again
        #[arg(long, value_name = "DURATION", value_parser = units::duration)]
        ttl: Option<Duration>,
    },
    /// Show the values of a key that are kept
    History {
        #[command(flatten)]
        which: Which,
        #[command(flatten)]
        format: FormatArg,
    },
    /// Print the current values, then changes as they happen
    Watch {
        /// The bucket
        bucket: String,
        /// A key, or a filter such as `shop.*`
        #[arg(default_value = ">")]
        keys: String,
        /// Skip the current values
        #[arg(long)]
        new: bool,
        /// Print each change as a line of JSON
        #[arg(long)]
        jsonl: bool,
    },
    /// Remove a key, or a whole bucket
    #[command(visible_aliases = ["del", "delete"])]
    Rm {
        /// The bucket
        bucket: String,
        /// The key [default: the bucket with everything in it]
        key: Option<String>,
        /// Remove the key's history, too
        #[arg(long, requires = "key")]
        purge: bool,
        /// Do not ask
        #[arg(long, short = 'y', alias = "force", short_alias = 'f')]
        yes: bool,
    },
}

fn entry_json(entry: &Entry) -> Value {
    let mut object = Map::new();
    object.insert("key".into(), entry.key.as_str().into());
    object.insert("revision".into(), entry.revision.into());
    object.insert("time_us".into(), entry.time_us.into());
    object.insert("deleted".into(), entry.value.is_none().into());
    match &entry.value {
        Some(value) => output::put_bytes(&mut object, "value", value),
        None => drop(object.insert("value".into(), Value::Null)),
    }
    object.into()
}

fn entry_text(entry: &Entry) -> String {
    let value = match &entry.value {
        Some(value) => printable(value, usize::MAX),
        None => "(removed)".to_owned(),
    };
    let (time, revision) = (show_time_us(entry.time_us), entry.revision);
    format!("{time} {revision} {} {value}", entry.key)
}

fn no_value(which: &Which) -> Failure {
    Failure::new(
        Exit::NotFound,
        format!("{} has no value for {}", which.bucket, which.key),
    )
}

/// In the words of buckets, not of the streams that they are made of.
fn failure(bucket: &str, error: ClientError) -> Failure {
    let is_missing = error.reason == "STREAM_NOT_FOUND";
    let revision = error.actual.filter(|_| error.is_expectation_failed());
    let mut failure = Failure::from(error);
    if is_missing {
        failure.message = format!("there is no bucket {bucket:?} [STREAM_NOT_FOUND]");
        return failure.hint(format!("create it: mainstem kv create {bucket}"));
    }
    match revision {
        Some(revision) => {
            failure.message = format!("the key has revision {revision} now [EXPECTATION_FAILED]");
            failure.hint(format!("look at its value, then set it with --revision {revision}"))
        }
        None => failure,
    }
}

impl KvArgs {
    pub(super) async fn run(self, globals: &Globals) -> Result<(), Failure> {
        let client = self.connect.client(globals)?;
        match self.command {
            KvCommand::Create {
                bucket,
                history,
                replicas,
                shards,
                max_age,
                marker_ttl,
            } => {
                let settings = BucketSettings {
                    history,
                    replicas,
                    shards,
                    max_age,
                    marker_ttl: Some(marker_ttl),
                    ..BucketSettings::default()
                };
                client.create_bucket(&bucket, settings).await?;
                output::line(format!("bucket {bucket} is there"))
            }
            KvCommand::Ls { bucket } => {
                let names = match bucket {
                    Some(bucket) => client.bucket(&bucket).keys().await?,
                    None => client.buckets().await?,
                };
                names.into_iter().try_for_each(output::line)
            }
            KvCommand::Get { which, format } => {
                let entry = client.bucket(&which.bucket).get(&which.key).await;
                let entry = entry.map_err(|error| failure(&which.bucket, error))?;
                let entry = entry.ok_or_else(|| no_value(&which))?;
                if format.format == Format::Json {
                    return output::json(&entry_json(&entry));
                }
                let mut out = io::stdout().lock();
                out.write_all(&entry.value.unwrap_or_default())?;
                // Elsewhere the value arrives as it is.
                if out.is_terminal() {
                    out.write_all(b"\n")?;
                }
                Ok(())
            }
            KvCommand::Put {
                which,
                value,
                create,
                revision,
                ttl,
            } => {
                let value = match value {
                    Some(value) => value.into_bytes(),
                    None => {
                        let mut value = Vec::new();
                        io::stdin().lock().read_to_end(&mut value)?;
                        value
                    }
                };
                let mut bucket = client.bucket(&which.bucket);
                if let Some(ttl) = ttl {
                    bucket = bucket.with_ttl(ttl);
                }
                let revision = match (create, revision) {
                    (true, _) => bucket.create(&which.key, value).await,
                    (false, Some(revision)) => bucket.update(&which.key, value, revision).await,
                    (false, None) => bucket.put(&which.key, value).await,
                };
                output::line(revision.map_err(|error| failure(&which.bucket, error))?)
            }
            KvCommand::History { which, format } => {
                let history = client.bucket(&which.bucket).history(&which.key).await?;
                if format.format == Format::Json {
                    return output::json(&history.iter().map(entry_json).collect());
                }
                if history.is_empty() {
                    return Err(no_value(&which));
                }
                history.iter().map(entry_text).try_for_each(output::line)
            }
            KvCommand::Watch {
                bucket,
                keys,
                new,
                jsonl,
            } => {
                let mut watch = client.bucket(&bucket).watch(&keys, new).await?;
                while let Some(entry) = watch.next().await? {
                    match jsonl {
                        true => output::line(entry_json(&entry))?,
                        false => output::line(entry_text(&entry))?,
                    }
                }
                Ok(())
            }
            KvCommand::Rm {
                bucket,
                key,
                purge,
                yes,
            } => match key {
                Some(key) => {
                    let which = Which { bucket, key };
                    let (bucket, key) = (client.bucket(&which.bucket), &which.key);
                    // With --purge, what was removed before may still have a history.
                    if !purge && bucket.get(key).await?.is_none() {
                        return Err(no_value(&which));
                    }
                    match purge {
                        true => bucket.purge(key).await?,
                        false => bucket.delete(key, None).await?,
                    }
                    output::line(format!("{key} is removed"))
                }
                None => {
                    confirm(yes, &format!("Remove bucket {bucket} with everything in it?"))?;
                    client.delete_bucket(&bucket).await?;
                    output::line(format!("bucket {bucket} is removed"))
                }
            },
        }
    }
}
