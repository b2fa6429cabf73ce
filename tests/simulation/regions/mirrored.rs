//! Mirrored durability: each region in turn is lost while it writes, and the other one takes over by force.

use mainstem_core::wire::v1;
use tokio::sync::watch;

use super::api::{Api, Region};
use super::checks::{self, CONVERGENCE, eventually};
use super::clients::Batch;
use super::history::{Position, Token, identify};
use super::lifecycle::persist;
use super::operator::{self, BUCKET, CONSUMER, ORDERS};
use super::world::World;
use crate::env::net::MS;
use crate::invariants::{Verdict, violation};

pub const NO_LOSS: &str = "no acknowledged message is missing after a forced promotion";
const NO_MERGE: &str = "a former writer rejoins without a merge";
const STREAMS: [&str; 2] = [ORDERS, BUCKET];

impl World {
    pub fn run_mirrored(&mut self) -> Verdict {
        self.skew_clocks();
        self.bootstrap()?;
        let api = self.api.clone();
        self.complete("setup", set_up(api.clone()))?;
        let (target, region) = watch::channel(Region::Eu);
        let publishers = [ORDERS, ORDERS, BUCKET, BUCKET]
            .map(|stream| self.clients.spawn(publish(api.clone(), stream, region.clone())));
        self.clients.spawn(observe(api.clone(), region));
        self.clients_deadline = Some(crate::env::host::now());
        for writer in Region::BOTH {
            let standby = writer.other();
            self.inject_faults(std::time::Duration::from_secs(2))?;
            let delay = self.rng.range(0, 1_500) * MS;
            self.run_for(delay)?;
            self.lose(writer)?;
            self.complete("forced promotion", take_over(api.clone(), standby))?;
            target.send_replace(standby);
            self.heal();
            self.complete("rejoin", rejoin(api.clone(), writer))?;
        }
        api.history().is_quiet = true;
        self.complete("convergence check", async move {
            futures_util::future::join_all(publishers).await;
            for region in Region::BOTH {
                eventually(|| check(&api, region)).await?;
            }
            Ok(())
        })
    }

    /// Cuts a region off or switches it off. It can also stay up, as when an operator is mistaken.
    fn lose(&mut self, region: Region) -> Verdict {
        self.heal();
        match self.rng.range(0, 4) {
            0 => {}
            1 => {
                for no in self.nodes_of(region) {
                    self.crash(no, true, 2_000 * MS)?;
                }
            }
            _ => self.cut_link(),
        }
        Ok(())
    }
}

async fn set_up(api: Api) -> Verdict {
    operator::link(&api).await?;
    let policy = v1::ProtectRegionRequest {
        cluster: Region::Eu.to_string(),
        patterns: STREAMS.map(str::to_owned).into(),
        ..Default::default()
    };
    persist(&api, || api.protect_region(Region::Us, policy.clone())).await;
    for stream in STREAMS {
        let mut request = v1::CreateStreamRequest::default();
        request
            .spec
            .insert(operator::spec(&api, stream))
            .set_durability(v1::Durability::Mirrored);
        persist(&api, || api.create_stream(Region::Eu, request.clone())).await;
    }
    persist(&api, || operator::create_consumer(&api, Region::Eu, ORDERS)).await;
    eventually(|| is_standby(&api, Region::Us)).await?;
    if api.scenario.skips_standby {
        let request = v1::LowerDurabilityRequest {
            standby: Region::Us.to_string(),
            hold_us: 1 << 40,
            ..Default::default()
        };
        api.lower_durability(Region::Eu, request).await?;
    }
    Ok(())
}

/// Repeats each batch until it is acknowledged. The bucket has so few keys that values are replaced in flight.
async fn publish(api: Api, stream: &'static str, region: watch::Receiver<Region>) {
    let (prefix, region) = (stream.trim_start_matches("KV_"), || *region.borrow());
    while !api.is_quiet() {
        let subjects = (0..=api.random(2)).map(|_| format!("{prefix}.{}", api.random(3)));
        let batch = Batch::new(&api, stream, subjects.collect(), true);
        while batch.send(&api, region()).await.is_err() || api.random(8) == 0 {
            api.pause(500).await;
        }
        api.pause(400).await;
    }
}

/// Reads and consumes. A message that a client has seen must survive like an acknowledged one.
async fn observe(api: Api, region: watch::Receiver<Region>) {
    let local = api.clone().local();
    let request = v1::PullRequest {
        stream: ORDERS.to_owned(),
        consumer: CONSUMER.to_owned(),
        max_messages: 1_000,
        ..Default::default()
    };
    while !api.is_quiet() {
        let region = *region.borrow();
        let record = |(token, position): (Token, Position)| {
            let mut history = api.history();
            history.message(token).ack = Some((region, position));
            history.observe(region, token, position);
        };
        if let Some(stream) = STREAMS.get(api.random(3) as usize) {
            let contents = checks::read(&api, region, stream).await.unwrap_or_default();
            contents
                .into_iter()
                .for_each(|(position, token)| record((token, position)));
        } else {
            let pulled = local.pull(region, request.clone()).await.unwrap_or_default().messages;
            pulled
                .iter()
                .filter_map(|pulled| pulled.delivery.as_ref()?.message.as_ref())
                .map(identify)
                .for_each(record);
        }
        api.pause(400).await;
    }
}

/// Promotes the mirrors, and checks them before a new value can hide a lost one.
async fn take_over(api: Api, region: Region) -> Verdict {
    api.history().has_standby_taken_over = true;
    for stream in STREAMS {
        let request = v1::PromoteMirrorRequest {
            name: stream.to_owned(),
            force: true,
            ..Default::default()
        };
        persist(&api, || api.promote_mirror(region, request.clone())).await;
        api.count("forced promotions");
    }
    api.pause(1_500).await;
    eventually(|| check(&api, region)).await
}

async fn check(api: &Api, region: Region) -> Verdict {
    for stream in STREAMS {
        let stored = checks::read(api, region, stream).await?;
        let verdict = checks::check_contents(&api.history(), stream, &stored, &[]);
        verdict.map_err(|broken| violation(NO_LOSS, format!("in {region}: {broken}")))?;
    }
    Ok(())
}

async fn rejoin(api: Api, region: Region) -> Verdict {
    for stream in STREAMS {
        let request = v1::RejoinMirrorRequest {
            name: stream.to_owned(),
            ..Default::default()
        };
        while persist(&api, || operator::copy_of(&api, region, stream)).await.role() != v1::MirrorRole::Mirror {
            match api.rejoin_mirror(region, request.clone()).await {
                Ok(response) if !response.aside.is_empty() => return Err(violation(NO_MERGE, response.aside)),
                Ok(response) => api.history().count("discarded messages", response.discarded_messages),
                Err(_) => api.pause(1_000).await,
            }
        }
    }
    eventually(|| is_standby(&api, region)).await
}

/// Checks that a region reports mirrors that have every acknowledged message, and no other copies.
async fn is_standby(api: &Api, region: Region) -> Verdict {
    let copies = api.list_mirrors(region, Default::default()).await?.mirrors;
    let is_ready =
        |copy: &v1::Mirror| !copy.shards.is_empty() && copy.shards.iter().all(|shard| shard.has_acknowledged);
    if copies.len() == STREAMS.len() && copies.iter().all(is_ready) {
        return Ok(());
    }
    Err(violation(
        CONVERGENCE,
        format!("{region} is not the standby: {copies:?}"),
    ))
}
