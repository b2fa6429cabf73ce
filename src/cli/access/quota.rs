//! `mainstem quota`.

use clap::{ArgGroup, Args, Subcommand};
use serde::Serialize;
use serde_json::json;

use super::{Change, check_propagation, count_limit, size_limit};
use crate::client::Client;
use crate::client::proto::{NamespaceQuota, NamespaceUsage};
use crate::connect::{Connect, Globals};
use crate::failure::{Exit, Failure};
use crate::output::{self, Format, FormatArg};
use crate::units::{show_count, show_size};

/// Limit the streams and bytes of a namespace; `mainstem user edit` sets the quota of a user
#[derive(Debug, Args)]
pub struct QuotaArgs {
    #[command(subcommand)]
    command: QuotaCommand,
    #[command(flatten)]
    connect: Connect,
}

#[derive(Debug, Subcommand)]
enum QuotaCommand {
    /// Set a namespace's quota; an omitted limit stays unchanged
    ///
    /// Buckets count as streams, and removed streams do not count. The size is sampled every 2 seconds. Above 2,000
    /// shards, the interval is one second for each 1,000 shards.
    #[command(group(ArgGroup::new("limits").required(true).multiple(true)))]
    Set {
        /// Namespace to limit
        #[arg(value_name = "NAMESPACE")]
        name: String,
        /// Maximum number of streams, or `none`
        #[arg(long, value_name = "N", value_parser = count_limit, group = "limits")]
        streams: Option<u32>,
        /// Maximum total size of the retained messages, not counting replicas, or `none`
        #[arg(long, value_name = "SIZE", value_parser = size_limit, group = "limits")]
        bytes: Option<u64>,
        #[command(flatten)]
        format: FormatArg,
    },
    /// List the namespaces that have a quota, with their usage
    ///
    /// A namespace is shown to the users who have `observe` or `manage` on all of its streams.
    #[command(visible_alias = "list")]
    Ls(FormatArg),
    /// Remove a namespace's quota
    #[command(visible_alias = "delete")]
    Rm {
        /// Namespace whose quota is removed
        #[arg(value_name = "NAMESPACE")]
        name: String,
        #[command(flatten)]
        format: FormatArg,
    },
}

/// The limits of a namespace. `None` means unlimited.
#[derive(Debug, Serialize)]
struct Limits {
    namespace: String,
    max_streams: Option<u32>,
    max_bytes: Option<u64>,
}

impl Limits {
    fn new(quota: NamespaceQuota) -> Self {
        Limits {
            namespace: quota.namespace,
            max_streams: Some(quota.streams).filter(|n| *n > 0),
            max_bytes: Some(quota.bytes).filter(|n| *n > 0),
        }
    }

    fn streams(&self) -> String {
        self.max_streams
            .map_or_else(|| "none".to_owned(), |n| show_count(n.into()))
    }

    fn bytes(&self) -> String {
        self.max_bytes.map_or_else(|| "none".to_owned(), show_size)
    }
}

impl QuotaArgs {
    pub(crate) async fn run(self, globals: &Globals) -> Result<(), Failure> {
        let client = self.connect.client(globals)?;
        let usages = client.namespace_quotas().await?;
        let current = |name: &str| {
            let mut quotas = usages.iter().filter_map(|usage| usage.quota.as_ref());
            quotas.find(|quota| quota.namespace == name).cloned()
        };
        match self.command {
            QuotaCommand::Set {
                name,
                streams,
                bytes,
                format,
            } => {
                let current = current(&name).unwrap_or_default();
                let quota = NamespaceQuota {
                    namespace: name,
                    streams: streams.unwrap_or(current.streams),
                    bytes: bytes.unwrap_or(current.bytes),
                };
                replace(&client, quota, format.format).await
            }
            QuotaCommand::Ls(format) => list(&usages, format.format),
            QuotaCommand::Rm { name, format } => {
                if current(&name).is_none() {
                    let failure = Failure::new(Exit::NotFound, format!("namespace {name:?} has no quota"));
                    return Err(failure.hint("`mainstem quota ls` lists the quotas"));
                }
                let unlimited = NamespaceQuota {
                    namespace: name,
                    ..NamespaceQuota::default()
                };
                replace(&client, unlimited, format.format).await
            }
        }
    }
}

async fn replace(client: &Client, quota: NamespaceQuota, format: Format) -> Result<(), Failure> {
    let propagation = client.set_namespace_quota(quota.clone()).await?;
    let limits = Limits::new(quota);
    output::status(format!(
        "namespace {} now has these limits: streams {}, bytes {}",
        limits.namespace,
        limits.streams(),
        limits.bytes()
    ));
    if format == Format::Json {
        let mut document = output::json_value(&limits);
        document["unconfirmed_nodes"] = json!(propagation.unconfirmed_nodes);
        output::json(&document)?;
    }
    // A quota protects no data, so an unconfirmed node is only a warning even if the limit was lowered.
    check_propagation(Some(&propagation), Change::Allows)
}

fn list(usages: &[NamespaceUsage], format: Format) -> Result<(), Failure> {
    let mut table = output::table(&["namespace", ">streams", ">max streams", ">size", ">max size"]);
    let mut documents = Vec::new();
    for usage in usages {
        let limits = Limits::new(usage.quota.clone().unwrap_or_default());
        table.add_row([
            limits.namespace.clone(),
            show_count(usage.streams.into()),
            limits.streams(),
            show_size(usage.bytes),
            limits.bytes(),
        ]);
        let mut document = output::json_value(&limits);
        document["streams"] = json!(usage.streams);
        document["bytes"] = json!(usage.bytes);
        documents.push(document);
    }
    match format {
        Format::Json => output::json(&documents),
        Format::Table if usages.is_empty() => {
            output::status("no quotas; set one with `mainstem quota set NAMESPACE --streams N --bytes SIZE`");
            Ok(())
        }
        Format::Table => output::line(table),
    }
}
