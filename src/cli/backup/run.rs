//! `mainstem backup run`.

use std::time::Duration;

use clap::Args;
use mainstem_backup::{Backup, Location, Store, backup_name, location, other_namespaces};

use super::list::stream_table;
use super::{print_event, rate, until_signal};
use crate::client::model::access::NamePattern;
use crate::client::proto::BackupRecord;
use crate::connect::{Connect, Globals};
use crate::failure::Failure;
use crate::output::{self, Format, FormatArg};
use crate::units::{self, show_quantity, show_size};

#[derive(Debug, Args)]
pub(super) struct RunArgs {
    /// Backup name, such as `nightly`
    #[arg(value_parser = backup_name)]
    name: String,
    /// Directory or s3://BUCKET/PREFIX to write to
    #[arg(long, value_name = "LOCATION", value_parser = location)]
    to: Location,
    /// Back up only the streams and buckets with this name, or with a prefix such as `orders*`; repeatable [default: all]
    #[arg(long, value_name = "PATTERN", value_parser = NamePattern::parse)]
    stream: Vec<NamePattern>,
    /// Back up every namespace, not only the current one
    #[arg(long)]
    all_namespaces: bool,
    /// Also back up users, roles, quotas and the hashes of API keys; needs the role `admin`
    #[arg(long)]
    users: bool,
    /// Copy all messages again, without relying on earlier runs
    #[arg(long)]
    full: bool,
    /// Read at most this many bytes per second from the cluster, such as 20MiB
    #[arg(long, value_name = "SIZE", value_parser = rate)]
    rate: Option<u64>,
    /// Expected time between runs, after which the cluster reports the backup as overdue; 0 disables the report. This
    /// does not schedule runs [default: as in the previous run]
    #[arg(long, value_name = "DURATION", value_parser = units::duration)]
    every: Option<Duration>,
    #[command(flatten)]
    format: FormatArg,
}

impl RunArgs {
    pub(super) async fn run(self, connect: &Connect, globals: &Globals) -> Result<(), Failure> {
        let client = connect.client(globals)?;
        // This call also detects a cluster that does not support backups before anything is written.
        let recorded = match client.backups().await {
            Ok(response) => response.backups,
            Err(e) if e.is_access_denied() && self.every.is_some() => Vec::new(),
            Err(e) => return Err(e.into()),
        };
        let recorded_us = recorded.iter().find(|r| r.name == self.name).map(|r| r.interval_us);
        let every_us = self
            .every
            .map(|every| u64::try_from(every.as_micros()).unwrap_or(u64::MAX));

        let current = connect.namespace(globals)?;
        let mut backup = Backup::new(&self.name, &current)?;
        if self.all_namespaces {
            for namespace in other_namespaces(&client, &current).await? {
                backup.other_namespaces.push(connect.client_in(globals, &namespace)?);
            }
        } else if self.stream.is_empty()
            && !connect.has_namespace_flag()
            && let Ok(others) = other_namespaces(&client, &current).await
            && !others.is_empty()
        {
            output::warning(format_args!(
                "this run covers only namespace {current}; pass --all-namespaces to include {}",
                Vec::from_iter(others).join(", ")
            ));
        }
        backup.patterns = self.stream;
        backup.users = self.users;
        backup.full = self.full;
        backup.rate = self.rate;

        let store = Store::create(&self.to)?.on_event(print_event);
        let copied = until_signal(async |stop| backup.run(&client, &store, stop).await).await;
        let summary = copied.map_err(|mut failure| {
            failure.outcome = "this run is incomplete; earlier runs are not affected".into();
            failure
        })?;

        let id = &summary.id;
        let record = BackupRecord {
            name: id.name.clone(),
            target: self.to.absolute().to_string(),
            run: id.run.clone(),
            interval_us: every_us.or(recorded_us).unwrap_or(0),
            streams: u32::try_from(summary.streams.len()).unwrap_or(u32::MAX),
            bytes: summary.bytes,
            finished_us: 0,
        };
        client.record_backup(record).await.map_err(|e| {
            let mut failure = Failure::from(e).context("cannot record the run in the cluster");
            failure.outcome = format!("{id} is complete, but the cluster may report it as overdue").into();
            failure
        })?;
        if self.format.format == Format::Json {
            return output::json(&summary);
        }
        if !summary.streams.is_empty() {
            output::line(stream_table(&summary))?;
        }
        output::line(format_args!(
            "{id} is complete: {}{}, {}, {} new",
            show_quantity(summary.streams.len() as u64, "stream"),
            if summary.users { " and the users" } else { "" },
            show_size(summary.bytes),
            show_size(summary.new_bytes),
        ))
    }
}
