//! `mainstem backup restore`.

use std::collections::BTreeSet;

use clap::{ArgGroup, Args};
use futures_util::StreamExt as _;
use mainstem_backup::{
    ClusterRuns, Error, RestoreOptions, RestoredStream, Restorer, RunId, Source, StreamPlan, qualified,
};
use serde::Serialize;

use super::rate;
use super::restored::{adapt, stream_names, warn_of_paused_settings, warn_of_settings};
use super::selection::Selection;
use crate::client::Client;
use crate::connect::{Connect, Globals};
use crate::failure::{Exit, Failure};
use crate::output::{self, Format, FormatArg};
use crate::units::{self, Moment, show_count, show_quantity, show_time_us};

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("content").required(true).multiple(true).args(["streams", "all", "all_namespaces", "users"]))]
pub(super) struct RestoreArgs {
    /// Streams or buckets to restore
    #[arg(value_name = "STREAM", conflicts_with_all = ["all", "all_namespaces"])]
    streams: Vec<String>,
    #[command(flatten)]
    selection: Selection,
    /// Name or ID of the cluster whose runs to restore, if the backup has runs of several [default: this cluster]
    #[arg(long, value_name = "CLUSTER")]
    of_cluster: Option<String>,
    /// Restore all streams and buckets of the current namespace
    #[arg(long)]
    all: bool,
    /// Restore all streams and buckets of every namespace
    #[arg(long)]
    all_namespaces: bool,
    /// Restore users, roles, issuers and quotas; existing ones are not changed
    #[arg(long)]
    users: bool,
    /// Also restore the users that were carried from this lost cluster, as local users named CLUSTER-NAME
    #[arg(long, requires = "users", value_name = "CLUSTER")]
    adopt_users: Option<String>,
    /// Restore one stream under another name. It does not take over the original subjects
    #[arg(long = "as", value_name = "NAME")]
    new_name: Option<String>,
    /// Restore only the messages up to this time, such as 2026-01-31T12:00 (UTC) or `2h ago`. Consumers and deletions
    /// come from the last run before that time
    #[arg(long, value_name = "TIME", value_parser = units::moment, conflicts_with = "run")]
    at: Option<Moment>,
    /// Number of replicas [default: as in the backup]
    #[arg(long, value_name = "N", value_parser = units::replicas())]
    replicas: Option<u32>,
    /// Drop the placement constraints, for a cluster with other zones or tags
    #[arg(long)]
    no_placement: bool,
    /// Keep all messages of tiered streams on the disks, for a cluster without a tier
    #[arg(long)]
    no_tier: bool,
    /// Keep the maximum age, TTLs, schedules and sources. By default they are disabled if they could delete or add
    /// messages as soon as the restore finishes. A bucket always keeps its maximum age and TTLs. A stream without
    /// sources keeps its settings if it is empty, or if it allows neither TTLs nor schedules and its oldest message has an
    /// hour, or half of the maximum age, left
    #[arg(long)]
    keep_settings: bool,
    /// Send at most this many bytes per second to the cluster, such as 20MiB
    #[arg(long, value_name = "SIZE", value_parser = rate)]
    rate: Option<u64>,
    #[command(flatten)]
    format: FormatArg,
}

#[derive(Debug, Serialize)]
struct StreamReport {
    #[serde(flatten)]
    restored: RestoredStream,
    #[serde(flatten)]
    source: RunId,
    warnings: Vec<String>,
}

#[derive(Debug, Serialize)]
struct FailedStream {
    namespace: String,
    stream: String,
    error: String,
}

#[derive(Debug, Default, Serialize)]
struct Report {
    streams: Vec<StreamReport>,
    failed: Vec<FailedStream>,
    /// With `--users`, the users, roles and quotas that were skipped because of a conflict.
    access_conflicts: Option<Vec<String>>,
}

impl RestoreArgs {
    async fn select_cluster(&self, mut clusters: Vec<ClusterRuns>, client: &Client) -> Result<ClusterRuns, Failure> {
        let names = Vec::from_iter(clusters.iter().map(ToString::to_string)).join(", ");
        if let Some(wanted) = &self.of_cluster {
            clusters.retain(|runs| [&runs.cluster, &runs.cluster_id].contains(&wanted));
        } else if clusters.len() > 1 {
            let own = client.server_info().await?.cluster_id;
            clusters.retain(|runs| runs.cluster_id == own);
        }
        clusters.pop().filter(|_| clusters.is_empty()).ok_or_else(|| {
            Failure::usage(format!("the backup has runs of these clusters: {names}"))
                .hint("pass --of-cluster with one of these IDs")
        })
    }

    pub(super) async fn run(self, connect: &Connect, globals: &Globals) -> Result<(), Failure> {
        if self.new_name.is_some() && self.streams.len() != 1 {
            return Err(Failure::usage("--as needs exactly one STREAM"));
        }
        let client = connect.client(globals)?;
        let (store, ids) = self.selection.open_one_backup().await?;
        let clusters = ClusterRuns::of(&store, &ids).await?;
        let origin = self.select_cluster(clusters, &client).await?;
        output::status(format_args!("restoring from a backup of cluster {origin}"));
        let at_us = match self.at {
            Some(at) => Some(at.time_us(&client).await?),
            None => None,
        };
        let source = Source::select(&store, &origin.runs, at_us).await?;
        let plans = self.plans(&source, &connect.namespace(globals)?, at_us)?;
        let access = if self.users {
            source.access(&store).await?
        } else {
            Vec::new()
        };
        if let (Some(Moment::Ago(_)), Some(at_us)) = (self.at, at_us) {
            let time = show_time_us(at_us);
            output::status(format_args!(
                "restoring up to {time}; to resume this restore, pass --at {time}"
            ));
        }

        let mut options = RestoreOptions::default();
        options.new_name = self.new_name;
        options.replicas = self.replicas;
        options.no_placement = self.no_placement;
        options.no_tier = self.no_tier;
        options.keep_settings = self.keep_settings;
        options.rate = self.rate;
        let restorer = Restorer::new(&client, &store, options);
        let (mut report, mut last_failure) = (Report::default(), None::<Failure>);
        let mut results = std::pin::pin!(restorer.streams(&plans));
        while let Some((plan, result)) = results.next().await {
            match result {
                Ok(restored) => {
                    let warnings = [warnings(&restored), adapt(&client, &plan.spec, &restored).await].concat();
                    describe(&restored, &plan.run, &warnings);
                    if !plan.spec.sources.is_empty() {
                        output::warning(format_args!(
                            "{}: copying resumes at the run's source positions. With --at, or if a source was recreated or \
                             restored from an earlier release's run, messages can be copied twice and a NATS mirror can stop",
                            qualified(&restored.namespace, &restored.stream)
                        ));
                    }
                    warn_of_settings(&plan.spec, &restored);
                    let source = plan.run.clone();
                    report.streams.push(StreamReport {
                        restored,
                        source,
                        warnings,
                    });
                }
                Err(error) => {
                    let failure = stream_failure(error);
                    report.failed.push(FailedStream {
                        namespace: plan.spec.namespace.clone(),
                        stream: plan.spec.name.clone(),
                        error: failure.message.clone(),
                    });
                    let failure = failure.context(qualified(&plan.spec.namespace, &plan.spec.name));
                    if let Some(previous) = last_failure.replace(failure) {
                        previous.print();
                    }
                }
            }
        }
        // Quotas are restored after the streams, so that a stream that had outgrown its quota is still restored.
        for backup in &access {
            match super::users::restore(&client, backup, &origin, self.adopt_users.as_deref()).await {
                Ok(conflicts) => {
                    for conflict in &conflicts {
                        output::warning(format_args!(
                            "skipped {conflict}: it conflicts with an existing entry, or needs a skipped role or issuer"
                        ));
                    }
                    output::status("restored the users, roles and quotas; the access mode was not changed");
                    report.access_conflicts.get_or_insert_default().extend(conflicts);
                }
                Err(e) => {
                    let mut failure = Failure::from(e).context("cannot restore the users");
                    failure.outcome = "some users, roles and quotas may have been restored".into();
                    if let Some(previous) = last_failure.replace(failure) {
                        previous.print();
                    }
                }
            }
        }
        for StreamReport { restored, .. } in &report.streams {
            if restored.has_paused_settings {
                warn_of_paused_settings(&connect.client_in(globals, &restored.namespace)?, restored).await;
            }
        }
        if plans.len() > 1 {
            output::status(format_args!(
                "restored {} of {} streams",
                report.streams.len(),
                plans.len()
            ));
        }
        let printed = match self.format.format {
            Format::Json => output::json(&report),
            Format::Table => Ok(()),
        };
        last_failure.map_or(printed, Err)
    }

    fn not_found(&self, source: &Source, at_us: Option<u64>, what: &str) -> Failure {
        let message = match (at_us, source.run()) {
            (Some(at_us), _) => format!("the backup has no {what} as of {}", show_time_us(at_us)),
            (None, Some(run)) => format!("{run} has no {what}"),
            (None, None) => format!("the backup has no {what}"),
        };
        let hint = format!("{}; --run selects an older run", self.selection.listing_hint());
        Failure::new(Exit::NotFound, message).hint(hint)
    }

    fn plans(&self, source: &Source, namespace: &str, at_us: Option<u64>) -> Result<Vec<StreamPlan>, Failure> {
        let available = source.streams();
        let mut selected = BTreeSet::new();
        if self.all || self.all_namespaces {
            selected.extend(
                available
                    .iter()
                    .copied()
                    .filter(|(of, _)| self.all_namespaces || *of == namespace),
            );
            if selected.is_empty() {
                return Err(self.not_found(source, at_us, &format!("stream in namespace {namespace}")));
            }
            if selected.len() < available.len() {
                output::warning("the backup also has streams in other namespaces; --all-namespaces restores them");
            }
        }
        for name in &self.streams {
            let find = |name: &str| available.iter().find(|entry| entry.0 == namespace && entry.1 == name);
            let found = stream_names(name).iter().find_map(|name| find(name));
            let what = format!("stream or bucket {}", qualified(namespace, name));
            selected.insert(*found.ok_or_else(|| self.not_found(source, at_us, &what))?);
        }
        let mut plans = Vec::new();
        for (namespace, name) in selected {
            plans.extend(source.plan(namespace, name)?);
        }
        StreamPlan::connect_sources(&mut plans);
        Ok(plans)
    }
}

/// Prints the result for one stream to standard error.
fn describe(restored: &RestoredStream, source: &RunId, warnings: &[String]) {
    let name = qualified(&restored.namespace, &restored.stream);
    if restored.already_restored {
        return output::status(format_args!("{name} was already restored from {source}"));
    }
    let next = match restored.tails[..] {
        [tail] => format!("; the next sequence is {}", show_count(tail)),
        _ => String::new(),
    };
    let messages = show_quantity(restored.messages, "message");
    output::status(format_args!("restored {name} from {source}: {messages}{next}"));
    for warning in warnings {
        output::warning(format_args!("{name}: {warning}"));
    }
}

fn warnings(restored: &RestoredStream) -> Vec<String> {
    let warnings = restored.warnings.iter().map(|warning| match &warning.later_run {
        Some(id) => format!(
            "{}. To restore the later messages as another stream, replace --at with `--run {}`",
            warning.message, id.run
        ),
        None => warning.message.clone(),
    });
    warnings.collect()
}

/// Converts the error of one stream. Any error but [`Error::PartlyRestored`] occurred before data was sent.
fn stream_failure(error: Error) -> Failure {
    if let Error::Client(e) = error {
        let hint = match e.reason.as_str() {
            "NOT_ENOUGH_NODES" => "pass --replicas N or --no-placement",
            _ if e.code == tonic::Code::AlreadyExists => {
                "restore under another name with --as NAME, or remove the existing stream first. To resume an \
                     interrupted restore, select the same data with --run or --at"
            }
            _ => return Failure::from(e),
        };
        return Failure::from(e).hint(hint);
    }
    let is_damaged = matches!(error, Error::Damaged(_));
    let mut failure = Failure::from(error);
    if is_damaged {
        failure.outcome = "nothing was changed".into();
    }
    failure
}
