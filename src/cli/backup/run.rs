//! `mainstem backup run`.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use clap::Args;
use mainstem_backup::{
    Backup, ClusterRuns, Error, Location, Prune, RunId, Store, backup_name, location, other_namespaces,
};

use super::encryption::KeySource;
use super::list::stream_table;
use super::{print_event, rate, until_signal};
use crate::access::is_admin;
use crate::client::Client;
use crate::client::model::access::{NamePattern, SYSTEM_NAMESPACE};
use crate::client::proto::{AccessMode, Action, BackupRecord, WhoAmIResponse};
use crate::connect::{Connect, Globals};
use crate::failure::{Exit, Failure};
use crate::output::{self, Format, FormatArg};
use crate::signals::Signals;
use crate::units::{self, show_quantity, show_size};

/// A prune reads every manifest. Pruning only this often per `--keep` period keeps its cost per run constant.
const PRUNES_PER_KEEP: u32 = 10;

#[derive(Debug, Args)]
pub(super) struct RunArgs {
    /// Backup name, such as `nightly`
    #[arg(value_parser = backup_name)]
    name: String,
    /// Directory or s3://BUCKET/PREFIX to write to
    #[arg(long, value_name = "LOCATION", value_parser = location)]
    to: Location,
    /// Encrypt the backup with the key in this file: 32 random bytes in base64. The location must be empty or already use
    /// this key. Each run reads the file again
    #[arg(long, value_name = "FILE")]
    encryption_key_file: Option<PathBuf>,
    /// Back up only the streams and buckets with this name, or with a prefix such as `orders*`, in the current namespace; repeatable [default: all, in every namespace]
    #[arg(long, value_name = "PATTERN", value_parser = NamePattern::parse)]
    stream: Vec<NamePattern>,
    /// Back up every namespace, even with --stream or --namespace
    #[arg(long)]
    all_namespaces: bool,
    /// Also back up users, roles, issuers, quotas and the hashes of API keys, even with --stream or --namespace; needs the action `backup`
    #[arg(long)]
    users: bool,
    /// Copy all messages again, without relying on earlier runs
    #[arg(long)]
    full: bool,
    /// Read at most this many bytes per second from the cluster, such as 20MiB
    #[arg(long, value_name = "SIZE", value_parser = rate)]
    rate: Option<u64>,
    /// Expected time between runs, after which the cluster reports the backup as overdue; 0 disables the report. With
    /// --keep, the command keeps running and starts a run at this interval [default: as in the previous run]
    #[arg(long, value_name = "DURATION", value_parser = units::duration)]
    every: Option<Duration>,
    /// After a run that succeeds or runs out of space, delete this cluster's runs of this backup that are older than this, such as 7days
    #[arg(long, value_name = "DURATION", value_parser = units::duration)]
    keep: Option<Duration>,
    #[command(flatten)]
    format: FormatArg,
}

fn prune_failed(failure: Failure) -> Failure {
    failure.context("the run is complete, but pruning failed")
}

/// Returns the namespaces besides `current` in which the caller may read streams.
async fn readable_namespaces(
    client: &Client,
    caller: &WhoAmIResponse,
    current: &str,
) -> Result<BTreeSet<String>, Failure> {
    if caller.mode() != AccessMode::Closed || is_admin(caller) {
        return Ok(other_namespaces(client, current).await?);
    }
    let reading = caller.grants.iter().filter(|grant| {
        grant
            .actions()
            .any(|action| matches!(action, Action::Read | Action::Backup))
    });
    let patterns = Vec::from_iter(reading.filter_map(|grant| NamePattern::parse(&grant.namespace).ok()));
    // Listing the namespaces needs a grant on the whole cluster, so do it only to expand a wildcard.
    let mut names = if patterns.iter().any(|pattern| pattern.as_str().ends_with('*')) {
        other_namespaces(client, current).await?
    } else {
        patterns.iter().map(|pattern| pattern.as_str().to_owned()).collect()
    };
    names.retain(|name| {
        name != current && name != SYSTEM_NAMESPACE && patterns.iter().any(|pattern| pattern.matches(name))
    });
    Ok(names)
}

/// Returns whether the cluster has users, and the caller may export them.
async fn can_export_users(client: &Client, caller: &WhoAmIResponse) -> Result<bool, Failure> {
    if caller.mode() != AccessMode::Open && !is_admin(caller) {
        // Only an administrator may list the users, but a caller that has a grant proves that there are some.
        let mut actions = caller.grants.iter().flat_map(|grant| grant.actions());
        return Ok(actions.any(|action| action == Action::Backup));
    }
    Ok(!client.list_users().await?.is_empty())
}

impl RunArgs {
    pub(super) async fn run(self, connect: &Connect, globals: &Globals) -> Result<(), Failure> {
        let client = connect.client(globals)?;
        let key = self.encryption_key_file.as_deref().map(KeySource::open).transpose()?;
        let mut signals = Signals::watch()?;
        let (Some(every), Some(keep)) = (self.every.filter(|every| !every.is_zero()), self.keep) else {
            let store = self
                .run_once(&client, connect, globals, key.as_ref(), &mut signals)
                .await?;
            if let Some(keep) = self.keep {
                self.prune(&client, &store, keep, &mut signals)
                    .await
                    .map_err(prune_failed)?;
            }
            return Ok(());
        };
        let (mut has_succeeded, mut pruned) = (false, None::<Instant>);
        loop {
            let started = Instant::now();
            let round = async {
                let store = self
                    .run_once(&client, connect, globals, key.as_ref(), &mut signals)
                    .await?;
                has_succeeded = true;
                let is_due = pruned.is_none_or(|at| at.elapsed() >= keep / PRUNES_PER_KEEP);
                if is_due
                    && self
                        .prune(&client, &store, keep, &mut signals)
                        .await
                        .map_err(prune_failed)?
                {
                    pruned = Some(started);
                }
                Ok::<_, Failure>(())
            };
            match Box::pin(round).await {
                Ok(()) => {}
                Err(failure) if matches!(failure.exit, Exit::Interrupted | Exit::Terminated) => return Ok(()),
                // The cause is probably a wrong flag, credential or location.
                Err(failure) if !has_succeeded && failure.exit != Exit::Unavailable => return Err(failure),
                Err(failure) => failure.print(),
            }
            tokio::select! {
                biased;
                _ = signals.next() => return Ok(()),
                () = tokio::time::sleep(every.saturating_sub(started.elapsed())) => {}
            }
        }
    }

    /// Deletes this cluster's expired runs. Returns `false` if another run is in progress, because waiting for that run would
    /// delay the next one of this backup.
    async fn prune(
        &self,
        client: &Client,
        store: &Store,
        keep: Duration,
        signals: &mut Signals,
    ) -> Result<bool, Failure> {
        let pruned = until_signal(signals, async |mut stop| {
            let select = async {
                let mut runs = RunId::list(store).await?;
                runs.retain(|id| id.name == self.name);
                let own = client.server_info().await?.cluster_id;
                let mut clusters = ClusterRuns::of(store, &runs).await?.into_iter();
                let runs = clusters.find(|runs| runs.cluster_id == own).map(|own| own.runs);
                Prune::expired(store, &runs.unwrap_or_default(), Some(keep), 1).await
            };
            let mut prune = tokio::select! {
                prune = select => prune?,
                () = &mut stop => return Err(Error::Stopped),
            };
            if prune.runs.is_empty() {
                return Ok(true);
            }
            prune.waits = false;
            let runs = show_quantity(prune.runs.len() as u64, "expired run");
            match prune.run(store, stop).await {
                Ok(pruned) => output::status(format_args!("deleted {runs}, {}", show_size(pruned.bytes))),
                Err(busy @ Error::Busy(_)) => {
                    output::warning(format_args!("keeping {runs} for now, because {busy}"));
                    return Ok(false);
                }
                Err(error) => return Err(error),
            }
            Ok(true)
        });
        pruned.await
    }

    /// Writes, records and prints one run.
    async fn run_once(
        &self,
        client: &Client,
        connect: &Connect,
        globals: &Globals,
        key: Option<&KeySource>,
        signals: &mut Signals,
    ) -> Result<Store, Failure> {
        let key = key.map(KeySource::key).transpose()?;
        let recorded = match client.backups().await {
            Ok(response) => response.backups,
            Err(e) if e.is_access_denied() && self.every.is_some() => Vec::new(),
            Err(e) => return Err(e.into()),
        };
        let recorded = recorded.into_iter().find(|r| r.name == self.name);
        let recorded_us = recorded.as_ref().map(|r| r.interval_us);
        let every_us = self
            .every
            .map(|every| u64::try_from(every.as_micros()).unwrap_or(u64::MAX));

        let current = connect.namespace(globals)?;
        let mut backup = Backup::new(&self.name, &current)?;
        let covers_all = self.all_namespaces || (self.stream.is_empty() && !connect.has_namespace_flag());
        backup.users = self.users;
        if covers_all {
            let caller = client.who_am_i().await?;
            for namespace in readable_namespaces(client, &caller, &current).await? {
                backup.other_namespaces.push(connect.client_in(globals, &namespace)?);
            }
            backup.users |= self.stream.is_empty() && can_export_users(client, &caller).await?;
        }
        backup.patterns.clone_from(&self.stream);
        backup.recent_run = recorded.map(|r| r.run);
        backup.full = self.full;
        backup.rate = self.rate;

        let store = until_signal(signals, async |stop| {
            Store::create(&self.to, key.as_ref(), print_event, stop).await
        });
        let store = store.await?;
        let (mut is_full, mut is_key_failure) = (false, false);
        let copied = until_signal(signals, async |stop| {
            let copied = backup.run(client, &store, stop).await;
            copied.inspect_err(|error| (is_full, is_key_failure) = (error.is_storage_full(), error.is_key_failure()))
        });
        let copied = copied.await;
        if let Some(keep) = self.keep.filter(|_| is_full) {
            // Otherwise no later run could succeed either.
            self.prune(client, &store, keep, signals).await?;
        }
        let summary = copied.map_err(|mut failure| {
            failure.outcome = if is_key_failure {
                "no run was written; earlier runs are not affected".into()
            } else {
                "this run is incomplete, and the next run continues it; earlier runs are not affected".into()
            };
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
            return output::json(&summary).map(|()| store);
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
        ))?;
        Ok(store)
    }
}
