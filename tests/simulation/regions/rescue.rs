//! The permanent loss of a majority of `eu`, followed by `mainstem rescue` and the manual's recovery steps.

use bytes::Bytes;
use clap::{Args as _, FromArgMatches as _};
use mainstem::machine::port::{MetaKind, ShardSink as _};
use mainstem::node::{Exit, RescueArgs, rescue};
use mainstem::storage::Store;
use mainstem_core::wire::v1;

use super::api::{Api, CallError, Region, if_found};
use super::checks::{check_streams, eventually};
use super::history::{Contents, identify};
use super::operator::{self, STREAMS, retry};
use super::world::World;
use crate::env::host;
use crate::env::net::{MS, NodeNo};
use crate::invariants::{Verdict, violation};

const NAME: &str = "a rescue restores the catalog";
const QUARANTINE: &str = "only a rescue quarantines shards, and a drop deletes them";
/// The node that survives. It holds the only replica of each stream in `eu`, so the loss does not include messages.
pub const SURVIVOR: NodeNo = 3;
const LOST: [NodeNo; 2] = [1, 2];

pub fn zone(no: NodeNo) -> String {
    format!("zone-{no}")
}

type CatalogRecords = Vec<(MetaKind, Bytes, Bytes)>;

fn catalog_records(store: &Store) -> CatalogRecords {
    let of_kind = |kind| {
        let records = store.state().meta_records(kind).unwrap();
        records.into_iter().map(move |(key, record)| (kind, key, record))
    };
    MetaKind::ALL.into_iter().flat_map(of_kind).collect()
}

impl World {
    pub fn lose_majority_and_rescue(&mut self) -> Verdict {
        // The rescue can roll back a promotion, after which the operator has to force one.
        for stream in STREAMS {
            let mut history = self.api.history();
            history.begin_split(stream);
            history.replaced_at.insert((Region::Eu, stream), u64::MAX);
        }
        self.count("rescues");
        let lag = self.rng.range(0, 5_000) * MS;
        if self.rng.one_in(2) {
            self.isolate_survivor(lag)?;
        } else {
            self.roll_back_survivor(lag)?;
        }
        for no in self.nodes_of(Region::Eu) {
            self.crash(no, true, 0)?;
            self.node(no).restart_at = None;
        }
        self.api.keep_only_last_node(Region::Eu);
        let survivor = self.node(SURVIVOR);
        host::set_wall_offset_ms(survivor.wall_offset_ms);
        let dir = survivor.disk.dir().to_str().expect("the path is UTF-8");
        let arguments = ["rescue", "--data-dir", dir, "--gone", "1,2", "--yes"];
        let matches = RescueArgs::augment_args(clap::Command::new("rescue")).get_matches_from(arguments);
        if rescue(&RescueArgs::from_arg_matches(&matches).unwrap()) != Exit::Done {
            return Err(violation(NAME, "the command failed"));
        }
        survivor.restart_at = Some(host::now());
        self.complete("recovery after the rescue", recover(self.api.clone()))
    }

    fn survivor_store(&self) -> &Store {
        let run = self.nodes[SURVIVOR - 1].run.as_ref();
        run.and_then(|run| run.store.as_deref()).expect("the survivor runs")
    }

    /// Lets the survivor's catalog and shards fall behind.
    fn isolate_survivor(&mut self, lag: u64) -> Verdict {
        for no in LOST {
            self.net.cut(no, SURVIVOR);
            self.net.cut(SURVIVOR, no);
        }
        self.run_for(lag)
    }

    /// Stops the survivor with a catalog that is older than its shards. In a larger cluster, this happens when the
    /// surviving catalog replica lags. A partition cannot produce it here, because the survivor holds both.
    fn roll_back_survivor(&mut self, lag: u64) -> Verdict {
        self.heal();
        while self.node(SURVIVOR).run.is_none() {
            self.run_for(100 * MS)?;
        }
        self.run_for(1_000 * MS)?;
        let earlier = catalog_records(self.survivor_store());
        self.note(format_args!("the catalog changes from now on will be lost"));
        self.run_for(lag)?;
        let store = self.survivor_store();
        let mut batch = store.state().batch();
        for (kind, key, _) in catalog_records(store) {
            batch.drop_meta(kind, &key);
        }
        for (kind, key, record) in &earlier {
            batch.put_meta(*kind, key, record);
        }
        store.state().write(batch).unwrap();
        store.state().flush().unwrap();
        self.count("catalog rollbacks");
        self.crash(SURVIVOR, false, 0)
    }
}

async fn recover(api: Api) -> Verdict {
    for no in LOST {
        let request = v1::RemoveNodeRequest {
            node: format!("node-{no}"),
            force: true,
            accept_loss: true,
            request_id: format!("remove-{no}"),
        };
        retry(&api, NAME, || api.remove_node(Region::Eu, request.clone())).await?;
    }
    for stream in STREAMS {
        retry(&api, NAME, || async { if_found(confirm_settings(&api, stream).await) }).await?;
        api.history().replaced_at.insert((Region::Eu, stream), host::now());
    }
    Ok(())
}

/// Makes an edit that changes nothing. It confirms the stream's settings after a rescue, and resumes a mirror.
pub async fn confirm_settings(api: &Api, stream: &str) -> Result<(), CallError> {
    let request = v1::UpdateStreamRequest {
        spec: Some(v1::StreamSpec {
            name: stream.to_owned(),
            replicas: 1,
            ..v1::StreamSpec::default()
        }),
        update_mask: Some(prost_types::FieldMask {
            paths: vec!["replicas".to_owned()],
        }),
        ..v1::UpdateStreamRequest::default()
    };
    api.update_stream(Region::Eu, request).await.map(drop)
}

/// Creates a mirror again if the rescue has dropped it from the catalog, because a rejoin was still creating it.
pub async fn replace_lost_mirror(api: &Api, stream: &str) -> Result<(), CallError> {
    if if_found(operator::copy_of(api, Region::Eu, stream).await)?.is_none() {
        operator::create_mirror(api, Region::Eu, stream).await?;
    }
    Ok(())
}

async fn list_quarantined(api: &Api, region: Region) -> Result<Vec<v1::QuarantinedShard>, CallError> {
    let request = v1::ListQuarantinedRequest::default();
    Ok(api.list_quarantined(region, request).await?.shards)
}

/// Reads the quarantined shards into the history. Fails if a region that was not rescued has any.
pub async fn export_quarantined(api: &Api) -> Verdict {
    let mut exported = Vec::new();
    for region in Region::BOTH {
        for shard in list_quarantined(api, region).await? {
            if !(api.scenario.rescue && region == Region::Eu) {
                return Err(violation(QUARANTINE, format!("{region} lists {shard:?}")));
            }
            let (mut contents, mut next) = (Contents::new(), Some(0));
            while let Some(from_sequence) = next {
                let request = v1::ReadQuarantinedRequest {
                    shard_id: shard.shard_id,
                    node_id: shard.node_id,
                    from_sequence,
                };
                let page = api.read_quarantined(region, request).await?;
                let messages = page.messages.iter().map(identify);
                contents.extend(messages.map(|(token, position)| (position, token)));
                next = page.next_sequence;
            }
            exported.push(contents);
        }
    }
    api.history().exported = exported;
    Ok(())
}

/// Drops all quarantined shards, and checks that this deletes them and nothing else.
pub async fn drop_quarantined(api: Api) -> Verdict {
    let shards = list_quarantined(&api, Region::Eu).await?;
    if shards.is_empty() {
        return Ok(());
    }
    api.history().count("quarantined shards", shards.len() as u64);
    for shard in shards {
        let request = v1::DropQuarantinedRequest {
            shard_id: shard.shard_id,
            group_id: shard.group_id,
        };
        retry(&api, QUARANTINE, || async {
            if_found(api.drop_quarantined(Region::Eu, request).await)
        })
        .await?;
    }
    eventually(|| async {
        match list_quarantined(&api, Region::Eu).await?.first() {
            Some(shard) => Err(violation(QUARANTINE, format!("{shard:?} remains after its drop"))),
            None => Ok(()),
        }
    })
    .await?;
    check_streams(&api).await
}
