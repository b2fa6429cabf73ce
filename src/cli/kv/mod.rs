//! `mainstem kv`.

mod bucket;

use std::io::{self, IsTerminal as _};
use std::time::Duration;

use clap::{Args, Subcommand};
use serde_json::{Map, Value, json};

use self::bucket::{CreateArgs, EditArgs};
use super::confirm::confirm;
use super::connect::{Connect, Globals};
use super::failure::{Exit, Failure};
use super::output::{self, Format, FormatArg, printable};
use super::subscribe::ConsistencyArg;
use super::units::{self, show_time_us};
use crate::client::model::limits::MESSAGE_BYTES_MAX;
use crate::client::model::micros;
use crate::client::{BucketName, Client, ClientError, Entry, WatchEvent, WatchFrom, reason};

/// Manage key-value buckets and their keys
#[derive(Debug, Args)]
pub struct KvArgs {
    #[command(subcommand)]
    command: KvCommand,
    #[command(flatten)]
    connect: Connect,
}

#[derive(Debug, Args)]
struct KeyRef {
    /// Bucket name
    bucket: String,
    /// Key, e.g. `shop.currency`
    key: String,
}

#[derive(Debug, Args)]
struct GetArgs {
    #[command(flatten)]
    which: KeyRef,
    /// Print this revision from the key's history
    #[arg(long, value_name = "N")]
    revision: Option<u64>,
    /// Print only the value's bytes, even on a terminal, where control characters are otherwise escaped
    #[arg(long)]
    raw: bool,
    #[command(flatten)]
    consistency: ConsistencyArg,
    #[command(flatten)]
    format: FormatArg,
}

#[derive(Debug, Args)]
struct PutArgs {
    #[command(flatten)]
    which: KeyRef,
    /// Value; `-` reads standard input [default: -]
    #[arg(allow_negative_numbers = true)]
    value: Option<String>,
    /// Fail if the key already has a value
    #[arg(long, conflicts_with = "revision")]
    create: bool,
    /// Fail unless the key is at this revision
    #[arg(long, value_name = "N")]
    revision: Option<u64>,
    /// Expire the value after this time, unless it is set again
    #[arg(long, value_name = "DURATION", value_parser = units::duration)]
    ttl: Option<Duration>,
}

#[derive(Debug, Args)]
struct WatchArgs {
    /// Bucket name
    bucket: String,
    /// Key, or a filter such as `shop.*`
    #[arg(default_value = ">")]
    keys: String,
    /// Skip the current values
    #[arg(long, alias = "updates")]
    new: bool,
    /// Start with every retained revision, including deletions
    #[arg(long, conflicts_with = "new")]
    history: bool,
    /// Print each change as a line of JSON
    #[arg(long)]
    jsonl: bool,
    /// Mark the end of the current values on standard output: `{"caught_up":true}` with --jsonl, otherwise `caught up`
    #[arg(long)]
    caught_up: bool,
    #[command(flatten)]
    consistency: ConsistencyArg,
}

#[derive(Debug, Subcommand)]
enum KvCommand {
    /// Create a bucket; succeeds if it exists with the same settings
    ///
    /// A bucket has no marker TTL if its --max-value-size is below 512 bytes, or if a NATS client created it without
    /// one. `KeyValueService` then rejects a put with a TTL, but the command line and the client libraries accept it.
    ///
    /// A full bucket whose stream has `--discard new` accepts a put or a marker that is no larger than the revisions
    /// that it replaces. To remove a value that is smaller than a marker, purge its subject.
    ///
    /// While a shard retains one old value, each later value that was overwritten still occupies up to about 100 bytes
    /// on disk.
    #[command(visible_alias = "add")]
    Create(CreateArgs),
    /// Show the settings and the size of a bucket
    #[command(visible_alias = "status")]
    Info {
        /// Bucket name
        bucket: String,
        #[command(flatten)]
        format: FormatArg,
    },
    /// Change the settings of a bucket
    ///
    /// An edit is rejected if its limits could delete a held lock. That check covers each shard's newest 200,000
    /// revisions.
    Edit(EditArgs),
    /// List buckets
    #[command(visible_alias = "list", mut_arg("consistency", |flag| flag.hide(true)))]
    Ls {
        /// Makes the command an alias of `kv keys`
        #[arg(hide = true)]
        bucket: Option<String>,
        #[arg(default_value = ">", hide = true)]
        filter: String,
        #[command(flatten)]
        consistency: ConsistencyArg,
        #[command(flatten)]
        format: FormatArg,
    },
    /// List the keys of a bucket
    Keys {
        /// Bucket name
        bucket: String,
        /// List only keys that match this filter, e.g. `shop.*`
        #[arg(default_value = ">")]
        filter: String,
        #[command(flatten)]
        consistency: ConsistencyArg,
        #[command(flatten)]
        format: FormatArg,
    },
    /// Print a value
    Get(GetArgs),
    /// Set a value and print its revision
    #[command(visible_alias = "set")]
    Put(PutArgs),
    /// Alias of `mainstem kv put --revision`
    #[command(hide = true)]
    Update {
        #[command(flatten)]
        which: KeyRef,
        /// Value; `-` reads standard input
        #[arg(allow_negative_numbers = true)]
        value: String,
        /// Expected current revision of the key
        revision: u64,
    },
    /// Show the retained revisions of a key
    History {
        #[command(flatten)]
        which: KeyRef,
        #[command(flatten)]
        consistency: ConsistencyArg,
        #[command(flatten)]
        format: FormatArg,
    },
    /// Print the current values, then changes as they happen
    Watch(WatchArgs),
    /// Remove a key, or a whole bucket
    #[command(visible_aliases = ["del", "delete"])]
    Rm {
        /// Bucket name
        bucket: String,
        /// Key to remove; without it, the whole bucket is removed
        key: Option<String>,
        /// Also remove the key's history
        #[arg(long, requires = "key")]
        purge: bool,
        /// Do not ask for confirmation
        #[arg(long, short = 'y', alias = "force", short_alias = 'f')]
        yes: bool,
    },
    /// Remove a key together with its history
    Purge {
        #[command(flatten)]
        which: KeyRef,
        /// Do not ask for confirmation
        #[arg(long, short = 'y', alias = "force", short_alias = 'f')]
        yes: bool,
    },
    /// Remove the delete markers and history of all removed keys
    ///
    /// This is safe while clients write. Watchers with --new see each compacted key as removed again.
    Compact {
        /// Bucket name
        bucket: String,
        /// Do not ask for confirmation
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
    // The watch found that the key is gone, but its delete marker has already expired.
    if entry.revision == 0 {
        return format!("- - {} {value}", entry.key);
    }
    let (time, revision) = (show_time_us(entry.time_us), entry.revision);
    format!("{time} {revision} {} {value}", entry.key)
}

fn no_value(which: &KeyRef) -> Failure {
    Failure::new(
        Exit::NotFound,
        format!("{} has no value for {}", which.bucket, which.key),
    )
}

/// Converts an error into a failure whose hint refers to buckets instead of streams.
fn failure(bucket: &str, error: ClientError) -> Failure {
    let hint = match (error.reason.as_str(), error.actual) {
        _ if error.cluster().is_some() => None,
        ("STREAM_NOT_FOUND" | "STREAM_REMOVED", _) => Some(format!(
            "`mainstem kv ls` lists the buckets; `mainstem kv create {bucket}` creates this one"
        )),
        (reason::EXPECTATION_FAILED, Some(0)) => Some("set it with --create".to_owned()),
        (reason::EXPECTATION_FAILED, Some(revision)) => {
            Some(format!("check its value, then set it with --revision {revision}"))
        }
        ("MESSAGE_TOO_LARGE", _) => Some(format!(
            "`mainstem kv edit {bucket} --max-value-size SIZE` raises the limit, up to 4 MiB"
        )),
        (reason::WATCH_EXPIRED, _) => Some("watch without --new, which reloads the values automatically".to_owned()),
        _ => None,
    };
    let mut failure = Failure::from(error);
    failure.hint = hint.or(failure.hint);
    failure
}

fn print_names(names: Vec<String>, format: FormatArg) -> Result<(), Failure> {
    if format.format == Format::Json {
        return output::json(&names);
    }
    let lines: String = names.iter().flat_map(|name| [name.as_str(), "\n"]).collect();
    output::data(lines.as_bytes())
}

async fn list_keys(client: &Client, bucket: &str, filter: &str, format: FormatArg) -> Result<(), Failure> {
    let keys = client.bucket(bucket).keys_matching(filter).await;
    print_names(keys.map_err(|error| failure(bucket, error))?, format)
}

async fn remove_key(client: &Client, which: KeyRef, purge: bool, yes: bool) -> Result<(), Failure> {
    let (bucket, key) = (client.bucket(&which.bucket), &which.key);
    let failed = |error| failure(&which.bucket, error);
    if purge {
        confirm(yes, &format!("Permanently delete key {key} and its history?"))?;
        // A key that was removed earlier may still have a history.
        bucket.purge(key).await.map_err(failed)?;
    } else {
        match bucket.get(key).await {
            // A user who may write but not read cannot check that the key exists.
            Err(error) if error.is_access_denied() => {}
            found => drop(found.map_err(failed)?.ok_or_else(|| no_value(&which))?),
        }
        bucket.delete(key, None).await.map_err(failed)?;
    }
    output::line(format!("{key} is removed"))
}

impl GetArgs {
    async fn run(self, client: &Client) -> Result<(), Failure> {
        let KeyRef { bucket, key } = &self.which;
        let is_json = self.format.format == Format::Json;
        if self.raw && is_json {
            return Err(Failure::usage(
                "--raw prints the value's bytes, so it cannot be combined with JSON",
            ));
        }
        let client = client.clone().with_consistency(self.consistency.get());
        let found = client.bucket(bucket).lookup(key, self.revision).await;
        let (found, is_stale) = found.map_err(|error| failure(bucket, error))?;
        if is_stale {
            output::warning("the result may be stale; `--consistency writer` returns the current value or fails");
        }
        let Some(details) = found.filter(|details| details.entry.value.is_some()) else {
            let mut failure = no_value(&self.which);
            if let Some(revision) = self.revision {
                failure.message += &format!(" at revision {revision}");
                failure = failure.hint(format!("`mainstem kv history {bucket} {key}` lists its revisions"));
            }
            return Err(failure);
        };
        if is_json {
            let ttl_us = details.ttl.map(micros);
            let mut object = entry_json(&details.entry);
            if details.stale {
                object["stale"] = true.into();
            }
            object["ttl_us"] = json!(ttl_us);
            object["expires_us"] = json!(ttl_us.map(|ttl| details.entry.time_us.saturating_add(ttl)));
            return output::json(&object);
        }
        let value = details.entry.value.unwrap_or_default();
        if self.raw {
            output::data(&value)
        } else {
            output::payload(&value)
        }
    }
}

impl PutArgs {
    async fn run(self, client: &Client) -> Result<(), Failure> {
        let KeyRef { bucket: name, key } = &self.which;
        let value = match self.value.filter(|value| value != "-") {
            Some(value) => value.into_bytes(),
            None => read_value(key)?,
        };
        let mut bucket = client.bucket(name);
        if let Some(ttl) = self.ttl {
            bucket = bucket.with_ttl(ttl);
        }
        let revision = match (self.create, self.revision) {
            (true, _) => bucket.create(key, value).await,
            (false, Some(revision)) => bucket.update(key, value, revision).await,
            (false, None) => bucket.put(key, value).await,
        };
        output::line(revision.map_err(|error| failure(name, error))?)
    }
}

fn read_value(key: &str) -> Result<Vec<u8>, Failure> {
    if io::stdin().is_terminal() {
        output::status(format!("type the value of {key}, then press Ctrl-D; Ctrl-C cancels"));
    }
    let value = mainstem_protocol::text::bounded(io::stdin(), MESSAGE_BYTES_MAX).map_err(|error| {
        Failure::usage(format!(
            "cannot read the value of {key} from the standard input: {error}"
        ))
    })?;
    if value.is_empty() {
        let why = format!("the standard input is empty, so {key} was not changed");
        return Err(Failure::usage(why).hint("to store an empty value, pass '' as the value"));
    }
    Ok(value)
}

impl WatchArgs {
    async fn run(self, client: &Client) -> Result<(), Failure> {
        let client = &client.clone().with_consistency(self.consistency.get());
        let from = match (self.new, self.history) {
            (true, _) => WatchFrom::Now,
            (false, true) => WatchFrom::History,
            (false, false) => WatchFrom::CurrentValues,
        };
        let failed = |error| failure(&self.bucket, error);
        let watch = client.bucket(&self.bucket).watch_from(&self.keys, from).await;
        let mut watch = watch.map_err(failed)?;
        while let Some(event) = watch.next_event().await.map_err(failed)? {
            if let WatchEvent::Entry(entry) = &event {
                if self.jsonl {
                    output::feed_line(entry_json(entry))?;
                } else {
                    output::feed_line(entry_text(entry))?;
                }
            } else if event == WatchEvent::CaughtUp {
                match (self.caught_up, self.jsonl) {
                    (true, true) => output::feed_line(json!({ "caught_up": true }))?,
                    (true, false) => output::feed_line("caught up")?,
                    (false, _) => output::status("caught up; waiting for changes"),
                }
            }
        }
        Ok(())
    }
}

impl KvArgs {
    pub(super) async fn run(self, globals: &Globals) -> Result<(), Failure> {
        let client = self.connect.client(globals)?;
        match self.command {
            KvCommand::Create(args) => args.run(&client).await,
            KvCommand::Edit(args) => args.run(&client).await,
            KvCommand::Info { bucket, format } => bucket::info(&client, &bucket, format.format).await,
            KvCommand::Ls {
                bucket: None, format, ..
            } => print_names(client.buckets().await?, format),
            KvCommand::Ls {
                bucket: Some(bucket),
                filter,
                consistency,
                format,
            }
            | KvCommand::Keys {
                bucket,
                filter,
                consistency,
                format,
            } => list_keys(&client.with_consistency(consistency.get()), &bucket, &filter, format).await,
            KvCommand::Get(args) => args.run(&client).await,
            KvCommand::Put(args) => args.run(&client).await,
            KvCommand::Update { which, value, revision } => {
                let args = PutArgs {
                    which,
                    value: Some(value),
                    create: false,
                    revision: Some(revision),
                    ttl: None,
                };
                args.run(&client).await
            }
            KvCommand::History {
                which,
                consistency,
                format,
            } => {
                let client = client.with_consistency(consistency.get());
                let history = client.bucket(&which.bucket).history(&which.key).await;
                let history = history.map_err(|error| failure(&which.bucket, error))?;
                if format.format == Format::Json {
                    return output::json(&history.iter().map(entry_json).collect::<Vec<_>>());
                }
                if history.is_empty() {
                    return Err(no_value(&which));
                }
                history.iter().map(entry_text).try_for_each(output::line)
            }
            KvCommand::Watch(args) => args.run(&client).await,
            KvCommand::Rm {
                bucket,
                key: Some(key),
                purge,
                yes,
            } => remove_key(&client, KeyRef { bucket, key }, purge, yes).await,
            KvCommand::Rm {
                bucket, key: None, yes, ..
            } => {
                let mirror_of = crate::stream::announce_mirror(&client, &BucketName::new(&bucket).stream()).await;
                confirm(
                    yes,
                    &format!("Remove {mirror_of}bucket {bucket} with everything in it?"),
                )?;
                let deleted = client.delete_bucket(&bucket).await;
                deleted.map_err(|error| failure(&bucket, error))?;
                output::line(format!("{mirror_of}bucket {bucket} is removed"))
            }
            KvCommand::Purge { which, yes } => remove_key(&client, which, true, yes).await,
            KvCommand::Compact { bucket, yes } => {
                confirm(
                    yes,
                    &format!("Permanently delete the history of all removed keys of {bucket}?"),
                )?;
                let compacted = client.bucket(&bucket).compact().await;
                let keys = compacted.map_err(|error| failure(&bucket, error))?;
                output::line(format!("bucket {bucket} is compacted; removed keys dropped: {keys}"))
            }
        }
    }
}
