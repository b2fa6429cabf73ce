//! `mainstem cluster tier ls` and `rm`: the streams that a location describes.

use std::collections::BTreeMap;

use clap::Args;
use mainstem_backup::qualified;
use serde_json::{Value, json};

use super::retrying;
use crate::client::Client;
use crate::client::proto::{
    DeleteStoredShardRequest, ListStoredShardsRequest, StoredShard, StoredShardId, Stream, StreamSpec,
};
use crate::confirm::confirm;
use crate::failure::{Exit, Failure};
use crate::output::{self, Format, FormatArg};
use crate::units::{show_size, show_time_s};

#[derive(Debug, Args)]
pub(super) struct Source {
    /// Location of the objects, which the nodes read with their own credentials [default: the cluster's tier]
    #[arg(long, value_name = "LOCATION")]
    from: Option<String>,
    /// Name or ID of the cluster that wrote the objects [default: any]
    #[arg(long, value_name = "CLUSTER")]
    of_cluster: Option<String>,
}

/// The described shards of one stream. There is at least one.
pub(super) struct StoredStream {
    pub cluster_id: String,
    /// The stream's ID. If the cluster has had several copies of the stream, the ID of the first shard follows.
    pub id: String,
    /// The newest settings of any shard.
    pub spec: StreamSpec,
    /// The state that was described together with `spec`.
    pub original: Stream,
    /// In the order of their indexes.
    pub shards: Vec<StoredShard>,
}

impl StoredStream {
    fn is_live(&self) -> bool {
        self.shards.iter().any(|shard| shard.is_listed)
    }

    fn name(&self) -> String {
        if self.spec.name.is_empty() {
            return "(damaged description)".to_owned();
        }
        qualified(&self.spec.namespace, &self.spec.name)
    }

    fn to_json(&self) -> Value {
        let shards = self.shards.iter().map(|shard| {
            json!({
                "index": shard.index,
                "stored_bytes": shard.stored_bytes,
                "last_sequence": shard.end.checked_sub(1),
                "deletions_known_us": Some(shard.deletions_known_us).filter(|us| *us > 0),
            })
        });
        json!({
            "cluster": self.shards[0].cluster_name,
            "cluster_id": self.cluster_id,
            "namespace": self.spec.namespace,
            "stream": self.spec.name,
            "stream_id": self.id,
            "live": self.is_live(),
            "shards": Vec::from_iter(shards),
        })
    }
}

impl Source {
    async fn list(&self, client: &Client) -> Result<Vec<StoredStream>, Failure> {
        let after = StoredShardId {
            location: self.from.clone().unwrap_or_default(),
            ..Default::default()
        };
        let mut request = ListStoredShardsRequest { after: Some(after) };
        let mut streams = BTreeMap::<(String, String), BTreeMap<u64, Vec<StoredShard>>>::new();
        loop {
            let page = client.list_stored_shards(request.clone()).await?.shards;
            let Some(last) = page.last() else { break };
            request.after.clone_from(&last.id);
            for shard in page {
                let id = shard.id.clone().unwrap_or_default();
                let stream_id = match shard.stream_id.as_str() {
                    "" => format!("shard-{}", id.shard_id),
                    known => known.to_owned(),
                };
                let names = [&id.cluster_id, &shard.cluster_name];
                if self.of_cluster.as_ref().is_none_or(|wanted| names.contains(&wanted)) {
                    let copies = streams.entry((id.cluster_id, stream_id)).or_default();
                    copies.entry(shard.first_shard_id).or_default().push(shard);
                }
            }
        }
        let mut found = Vec::new();
        for ((cluster_id, id), copies) in streams {
            let has_several = copies.len() > 1;
            for (first_shard, mut shards) in copies {
                shards.sort_by_key(|shard| shard.index);
                let newest = shards.iter().max_by_key(|shard| shard.described_us);
                found.push(StoredStream {
                    cluster_id: cluster_id.clone(),
                    id: if has_several {
                        format!("{id}-{first_shard}")
                    } else {
                        id.clone()
                    },
                    spec: newest.and_then(|shard| shard.spec.clone()).unwrap_or_default(),
                    original: newest.and_then(|shard| shard.original.clone()).unwrap_or_default(),
                    shards,
                });
            }
        }
        Ok(found)
    }

    /// Finds a stream of a namespace by the first of `names` that is a name or an ID. A name prefers a stream that the cluster
    /// does not have.
    pub(super) async fn find(
        &self,
        client: &Client,
        namespace: &str,
        names: &[String],
    ) -> Result<StoredStream, Failure> {
        let mut found = self.list(client).await?;
        let denotes = |name: &String, stream: &StoredStream| {
            stream.name() == qualified(namespace, name)
                || (stream.id == *name && [namespace, ""].contains(&stream.spec.namespace.as_str()))
        };
        let known = names
            .iter()
            .find(|name| found.iter().any(|stream| denotes(name, stream)));
        let name = known.or(names.first()).cloned().unwrap_or_default();
        let wanted = qualified(namespace, &name);
        found.retain(|stream| denotes(&name, stream));
        let live = found.iter().filter(|stream| stream.is_live()).count();
        if (1..found.len()).contains(&live) {
            output::warning(format_args!(
                "the cluster also has a stream {wanted:?}; pass its ID to select it instead of a former one"
            ));
            found.retain(|stream| !stream.is_live());
        }
        let failure = match found.len() {
            0 => Failure::new(Exit::NotFound, format!("the location has no stream {wanted:?}")),
            1 => return Ok(found.remove(0)),
            count => Failure::usage(format!(
                "the location has {count} streams named {wanted:?}; pass the ID instead of the name, or --of-cluster"
            )),
        };
        Err(failure.hint("`mainstem cluster tier ls` lists the streams; select another namespace with --namespace"))
    }
}

#[derive(Debug, Args)]
pub(in crate::cluster) struct ListArgs {
    #[command(flatten)]
    source: Source,
    #[command(flatten)]
    format: FormatArg,
}

impl ListArgs {
    pub(super) async fn run(self, client: &Client) -> Result<(), Failure> {
        let streams = self.source.list(client).await?;
        if self.format.format == Format::Json {
            return output::json(&Vec::from_iter(streams.iter().map(StoredStream::to_json)));
        }
        if streams.is_empty() {
            output::status("the location describes no streams");
            return Ok(());
        }
        let mut table = output::table(&[
            "CLUSTER",
            "STREAM",
            "ID",
            "LIVE",
            ">SHARD",
            ">SIZE",
            ">LAST",
            "DELETIONS UNTIL",
        ]);
        for stream in &streams {
            for shard in &stream.shards {
                let known_us = Some(shard.deletions_known_us).filter(|us| *us > 0);
                table.add_row([
                    shard.cluster_name.clone(),
                    stream.name(),
                    stream.id.clone(),
                    if shard.is_listed { "yes" } else { "no" }.to_owned(),
                    shard.index.to_string(),
                    show_size(shard.stored_bytes),
                    shard.end.checked_sub(1).map_or("-".to_owned(), |last| last.to_string()),
                    known_us.map_or("-".to_owned(), show_time_s),
                ]);
            }
        }
        output::line(table)
    }
}

#[derive(Debug, Args)]
pub(in crate::cluster) struct RemoveArgs {
    /// Name or ID of the stream, as shown by `mainstem cluster tier ls`
    stream: String,
    #[command(flatten)]
    source: Source,
    /// Delete the objects even if their cluster may still be running
    #[arg(long)]
    force: bool,
    /// Do not ask for confirmation
    #[arg(long, short = 'y')]
    yes: bool,
}

impl RemoveArgs {
    pub(super) async fn run(self, client: &Client, namespace: &str) -> Result<(), Failure> {
        let stream = self.source.find(client, namespace, &[self.stream]).await?;
        let size = show_size(stream.shards.iter().map(|shard| shard.stored_bytes).sum());
        let what = format!("the objects of {} with ID {} ({size})", stream.name(), stream.id);
        confirm(
            self.yes,
            &format!("Permanently delete {what}? They may be its last copy."),
        )?;
        for shard in stream.shards {
            let request = DeleteStoredShardRequest {
                shard: shard.id,
                force: self.force,
            };
            while !retrying(async || client.delete_stored_shard(request.clone()).await)
                .await?
                .done
            {}
        }
        output::status(format_args!("deleted {what}"));
        Ok(())
    }
}
