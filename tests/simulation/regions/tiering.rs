//! Tiered streams, with faults in the nodes and in an object store on the simulated network.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use http::Method;
use mainstem::client::{Client, Message, Start, proto};
use mainstem_core::wire::outline::SegmentName;
use mainstem_harness::bucket::{Bucket, Fault, LOCATION};

use super::api::{Api, CLIENT_HOST};
use super::checks::eventually;
use super::sessions::{Clients, STREAM};
use super::world::World;
use crate::env::host;
use crate::env::net::MS;
use crate::env::sockets::address;
use crate::invariants::{Verdict, Violation, violation};

pub const INTACT: &str = "offloaded messages stay readable";
const CLEAN: &str = "only the needed objects remain";
const TRIMMED: &str = "trimmed";
const REMOVED: &str = "removed";
const SPARSE: &str = "sparse";
const RESTORED: &str = "restored";
const SPARSE_MESSAGES: u64 = 24;
const RETAINED: u64 = 60;
const LOCAL_BYTES: u64 = 600;

pub fn store_address() -> SocketAddr {
    address(CLIENT_HOST, 9).into()
}

#[derive(Clone)]
struct Tiering {
    api: Api,
    clients: Clients,
    bucket: Bucket,
    has_faults: Arc<AtomicBool>,
}

impl World {
    /// Tiers the workload's stream, a stream with a message limit, one that is removed during the faults, and one whose
    /// objects are rewritten and restored.
    pub fn offload_with_faults(&mut self, clients: &Clients) -> Verdict {
        let tiering = Tiering {
            api: self.api.clone(),
            clients: clients.clone(),
            bucket: Bucket::default(),
            has_faults: Arc::default(),
        };
        self.complete("setting the tier", tiering.clone().set_up())?;
        tiering.has_faults.store(true, Ordering::Relaxed);
        let tasks = [
            self.spawn_client(tiering.clone().publish()),
            self.spawn_client(tiering.clone().operate()),
            self.spawn_client(tiering.clone().thin_and_restore()),
        ];
        self.inject_faults(self.scenario.chaos * 3 / 2)?;
        tiering.has_faults.store(false, Ordering::Relaxed);
        self.api.history().is_quiet = true;
        self.heal();
        self.run_until("last requests", || tasks.iter().all(|task| task.is_finished()))?;
        self.complete("check of the tier", async move { eventually(|| tiering.check()).await })
    }
}

/// Returns the shard ID and the sequences of a segment.
fn segment(key: &str) -> Option<(u64, Range<u64>)> {
    let mut parts = key.rsplit('/');
    let sequences = SegmentName::parse(parts.next()?)?.sequences;
    Some((parts.next()?.parse().ok()?, sequences))
}

fn tiered(name: &str) -> proto::StreamSpec {
    proto::StreamSpec {
        name: name.into(),
        replicas: 3,
        local_bytes: Some(LOCAL_BYTES),
        ..Default::default()
    }
}

fn payload(sequence: u64) -> String {
    format!("{sequence:0>100}")
}

impl Tiering {
    /// Chooses the delay and the fault of a request. Some requests outlast a leader and the delay of deletions.
    fn plan(&self, method: &Method, key: &str) -> (Duration, Option<Fault>) {
        if let Some((shard, sequences)) = segment(key)
            && method != Method::GET
        {
            self.api.note(format!("the store receives {method} {key}"));
            if method == Method::PUT && self.api.scenario.deletes_before_rewrite {
                let is_replaced = |other: &str| {
                    segment(other).is_some_and(|other| other.0 == shard && sequences.contains(&other.1.start))
                };
                self.bucket
                    .objects()
                    .retain(|other, _| other == key || !is_replaced(other));
            }
            if method == Method::DELETE && self.api.scenario.sweeps_too_far {
                let mut objects = self.bucket.objects();
                let next = objects
                    .keys()
                    .find(|next| next.as_str() > key && segment(next).is_some_and(|next| next.0 == shard));
                if let Some(next) = next.cloned() {
                    objects.remove(&next);
                }
            }
        }
        let (delay_ms_max, fault) = match self.api.random(25) {
            _ if !self.has_faults.load(Ordering::Relaxed) => (60, None),
            _ if host::now() % (17_000 * MS) < 2_000 * MS => (60, Some(Fault::Rejected)),
            0 => (60, Some(Fault::Rejected)),
            1 | 2 => (60, Some(Fault::LostResponse)),
            3 | 4 => (60, Some(Fault::Corrupted)),
            5 => (9_000, None),
            _ => (60, None),
        };
        (Duration::from_millis(self.api.random(delay_ms_max)), fault)
    }

    async fn set_up(self) -> Verdict {
        let (client, listener) = (
            self.clients.client()?,
            tokio::net::TcpListener::bind(store_address()).await.unwrap(),
        );
        let store = self.clone();
        tokio::spawn(
            self.bucket
                .clone()
                .serve(listener, move |method, key| store.plan(method, key)),
        );
        let tier = proto::SetTierRequest {
            location: Some(LOCATION.into()),
            delete_after_us: Some(1_000_000),
            ..Default::default()
        };
        eventually(|| async { Ok(client.set_tier(tier.clone()).await.map(drop)?) }).await?;
        client
            .update_stream(tiered(STREAM), vec!["local_bytes".into()], None)
            .await?;
        let limits = Some(proto::Limits {
            max_messages: Some(RETAINED),
            ..Default::default()
        });
        client
            .create_stream(proto::StreamSpec {
                limits,
                ..tiered(TRIMMED)
            })
            .await?;
        client.create_stream(tiered(REMOVED)).await?;
        client
            .publish(REMOVED, vec![Message::new(REMOVED, payload(0)); 20], None)
            .await?;
        let all_offloaded = proto::StreamSpec {
            local_bytes: Some(0),
            ..tiered(SPARSE)
        };
        client.create_stream(all_offloaded).await?;
        for sequence in 1..=SPARSE_MESSAGES {
            client
                .publish(SPARSE, vec![Message::new(SPARSE, payload(sequence))], None)
                .await?;
            self.api.pause(200).await;
        }
        eventually(|| async {
            let shard = client.get_stream(SPARSE).await?.shards.remove(0);
            let is_offloaded = shard.messages == SPARSE_MESSAGES && shard.bytes == shard.offloaded_bytes;
            is_offloaded.ok_or_else(|| violation("offloading resumes", format!("{shard:?}")))
        })
        .await?;
        Ok(())
    }

    /// Continues after the faults, so that the last messages are trimmed from objects.
    async fn publish(self) -> Verdict {
        let publisher = self
            .clients
            .client()?
            .publisher(TRIMMED)
            .retry_for(super::sessions::RETRY_FOR)
            .open()
            .await?;
        let (mut sequence, mut left) = (0, RETAINED / 2);
        while left > 0 || sequence < 2 * RETAINED {
            sequence += 1;
            publisher
                .publish(&Message::new(TRIMMED, payload(sequence)))
                .await?
                .await?;
            self.api.pause(200).await;
            left = left.saturating_sub(self.api.is_quiet().into());
        }
        Ok(publisher.close().await?)
    }

    /// Moves a shard to its own group, and removes a stream.
    async fn operate(self) -> Verdict {
        let client = self.clients.client()?;
        self.api.pause(15_000).await;
        let dedicated = proto::StreamSpec {
            dedicated: true,
            ..tiered(TRIMMED)
        };
        eventually(|| async {
            Ok(client
                .update_stream(dedicated.clone(), vec!["dedicated".into()], None)
                .await
                .map(drop)?)
        })
        .await?;
        self.api.pause(15_000).await;
        client.delete_stream(REMOVED, Some(0)).await?;
        Ok(())
    }

    /// Deletes two of three messages, and then restores the stream from the store while its objects are being rewritten.
    async fn thin_and_restore(self) -> Verdict {
        let client = self.clients.client()?;
        for sequence in (1..=SPARSE_MESSAGES).filter(|sequence| !is_kept(*sequence)) {
            eventually(|| async { Ok(client.delete_message(SPARSE, 0, sequence).await.map(drop)?) }).await?;
            self.api.pause(1_000).await;
        }
        eventually(|| restore(&client)).await
    }

    async fn check(&self) -> Verdict {
        let client = self.clients.client()?;
        let mut segments = BTreeMap::<u64, Vec<Range<u64>>>::new();
        for (shard, sequences) in self.bucket.objects().keys().filter_map(|key| segment(key)) {
            segments.entry(shard).or_default().push(sequences);
        }
        verify(&client).await?;
        for name in [SPARSE, RESTORED] {
            let found = sequences(&client, name).await?;
            if (1..=SPARSE_MESSAGES).any(|sequence| is_kept(sequence) && !found.contains(&sequence)) {
                return Err(violation(INTACT, format!("{name} has {found:?}")));
            }
        }
        for (key, (content, _)) in self.bucket.objects().iter() {
            let name = key.rsplit('/').next().and_then(SegmentName::parse);
            if name.is_some_and(|name| !name.matches(content)) {
                return Err(violation(CLEAN, format!("{key} is damaged")));
            }
        }
        for name in [STREAM, TRIMMED, SPARSE] {
            let shard = client.get_stream(name).await?.shards.remove(0);
            // A frame stays local if retention reaches it during its upload, and one frame can hold all of `TRIMMED`.
            let exceeds_limit = name == STREAM && shard.bytes - shard.offloaded_bytes > 2 * LOCAL_BYTES;
            if exceeds_limit || shard.waiting_bytes > LOCAL_BYTES {
                return Err(violation("offloading resumes", format!("{shard:?}")));
            }
            let own = segments.remove(&shard.shard_id).unwrap_or_default();
            let overlaps = own.windows(2).any(|pair| pair[0].end > pair[1].start);
            if overlaps || own.iter().any(|sequences| sequences.end <= shard.floor) {
                return Err(violation(
                    CLEAN,
                    format!("{name} starts at {}, and has {own:?}", shard.floor),
                ));
            }
        }
        if !segments.is_empty() {
            return Err(violation(CLEAN, format!("the removed stream has {segments:?}")));
        }
        Ok(())
    }
}

async fn verify(client: &Client) -> Verdict {
    let mut next = Some(proto::VerifyTierRequest::default());
    while let Some(part) = next {
        let verified = client.verify_tier(part).await?;
        if let Some(frame) = verified.damaged.first() {
            return Err(violation(INTACT, format!("{frame:?}")));
        }
        next = verified.next;
    }
    let correct = sequences(client, TRIMMED).await?.len() as u64;
    if correct != RETAINED {
        return Err(violation(
            INTACT,
            format!("{correct} of {RETAINED} messages are correct"),
        ));
    }
    Ok(())
}

fn is_kept(sequence: u64) -> bool {
    sequence % 3 == 1
}

/// Returns the sequences of the messages that have the right payload.
async fn sequences(client: &Client, stream: &str) -> Result<Vec<u64>, Violation> {
    let mut reader = client
        .reader(stream)
        .from(Start::Beginning)
        .stop_at_tail()
        .open()
        .await?;
    let mut correct = Vec::new();
    while let Some(message) = reader.next().await? {
        correct.extend((message.payload == payload(message.sequence)).then_some(message.sequence));
    }
    Ok(correct)
}

/// Starts or continues the restore of [`SPARSE`].
async fn restore(client: &Client) -> Verdict {
    let listed = client.list_stored_shards(Default::default()).await?.shards;
    let is_sparse = |shard: &proto::StoredShard| shard.spec.as_ref().is_some_and(|spec| spec.name == SPARSE);
    let source = listed
        .into_iter()
        .find(is_sparse)
        .ok_or_else(|| violation(INTACT, "no description".to_owned()))?;
    let begin = proto::BeginRestoreRequest {
        spec: Some(proto::StreamSpec {
            local_bytes: None,
            ..tiered(RESTORED)
        }),
        restore_key: RESTORED.into(),
        keep_settings: true,
        original: None,
    };
    let begun = client.begin_restore(begin).await?;
    let target = begun.stream.unwrap_or_default();
    let mut request = proto::RestoreStoredShardRequest {
        source: source.id,
        name: RESTORED.into(),
        stream_id: target.stream_id.clone(),
        ..Default::default()
    };
    let mut is_done = begun.finished;
    while !is_done {
        let part = client.restore_stored_shard(request.clone()).await?;
        is_done = part.done;
        request.after = part.after;
    }
    let expected = proto::RestoredShard {
        tail: SPARSE_MESSAGES + 1,
        messages: None,
    };
    Ok(client.finish_restore(&target, vec![expected]).await.map(drop)?)
}
