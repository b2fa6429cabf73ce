//! A mixed client workload for a cluster. The clients use random nodes, move on when a node does not respond, and check
//! every response as it arrives.
//!
//! Each stream gets a producer that resumes its session, a producer that starts over, a unary publisher with message
//! IDs, and one tailing reader per shard. Each node gets a reader that checks linearizability. A stream named
//! [`CONTENDED`] instead gets publishers that compete with compare-and-set expectations.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use mainstem_client::proto as v1;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use super::api::{Api, Event, Failure};
use super::history::Expect;
use super::load::{Pacing, Producer, Unary};
use super::messages::{Shape, message_of, random_records, subjects};
use super::{History, TIMEOUT};

/// Name of the stream that receives only compare-and-set publishes.
pub const CONTENDED: &str = "contended";
const CONTENDERS: u64 = 2;
/// Delay between a publisher's batches. Unoptimised servers would use all cores at the higher rate.
const PACE: Duration = Duration::from_millis(if cfg!(debug_assertions) { 80 } else { 5 });
/// Delay before a client retries.
const RETRY_DELAY: Duration = Duration::from_millis(60);

/// Event counters, keyed by description.
#[derive(Clone, Default)]
pub struct Counts(Arc<Mutex<BTreeMap<String, u64>>>);

impl Counts {
    pub fn add(&self, what: impl Into<String>) {
        *self.0.lock().unwrap().entry(what.into()).or_default() += 1;
    }

    fn failed(&self, who: &str, failure: &Failure) {
        let reason = match failure.reason.as_str() {
            "" => format!("{:?}", failure.code),
            reason => reason.to_string(),
        };
        self.add(format!("{who}: {reason}, {}", failure.retry));
    }

    pub fn of(&self, what: &str) -> u64 {
        self.0.lock().unwrap().get(what).copied().unwrap_or(0)
    }
}

impl std::fmt::Display for Counts {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let counts = self.0.lock().unwrap();
        let all: Vec<String> = counts.iter().map(|(what, n)| format!("{n} × {what}")).collect();
        f.write_str(&all.join(" · "))
    }
}

/// State shared by all clients.
#[derive(Clone)]
struct Client {
    history: Arc<History>,
    addresses: Vec<String>,
    stop: CancellationToken,
    counts: Counts,
    manner: Pacing,
}

impl Client {
    /// Waits before the next attempt. Returns `false` if the workload is stopping.
    async fn wait_to_retry(&self) -> bool {
        tokio::select! {
            () = self.stop.cancelled() => false,
            () = tokio::time::sleep(RETRY_DELAY) => true,
        }
    }

    /// Runs a session with a token that is cancelled after `length`, or when the workload stops.
    async fn timed_session<S: Future>(
        &self,
        length: Duration,
        session: impl FnOnce(CancellationToken) -> S,
    ) -> S::Output {
        let turn = self.stop.child_token();
        let turn_over = async {
            tokio::time::sleep(length).await;
            turn.cancel();
            std::future::pending::<()>().await;
        };
        tokio::select! {
            ended = session(turn.clone()) => ended,
            () = turn_over => unreachable!("it never ends"),
        }
    }

    fn random_address(&self, rng: &mut StdRng) -> &str {
        &self.addresses[rng.random_range(0..self.addresses.len())]
    }

    fn manner(&self, rng: &mut StdRng) -> Pacing {
        // Vary the timeout, so that some clients time out before the cluster's own retries end and some after.
        let timeout = Duration::from_millis(rng.random_range(800..12_000));
        Pacing { timeout, ..self.manner }
    }
}

pub struct Crowd {
    pub counts: Counts,
    stop: CancellationToken,
    tasks: Vec<JoinHandle<()>>,
}

impl Crowd {
    /// Starts the workload. The node `addresses` must be stable across restarts.
    pub fn start(history: &Arc<History>, addresses: &[String], streams: &[v1::Stream], seed: u64) -> Self {
        let stop = CancellationToken::new();
        let counts = Counts::default();
        let client = Client {
            history: history.clone(),
            addresses: addresses.to_vec(),
            stop: stop.clone(),
            counts: counts.clone(),
            manner: Pacing {
                window: 8,
                pace: PACE,
                timeout: TIMEOUT,
                cluster: true,
            },
        };
        let mut rng = StdRng::seed_from_u64(seed);
        let mut tasks = Vec::new();
        let mut shards = Vec::new();
        for stream in streams {
            let name = &stream.spec.as_ref().unwrap().name;
            for shard in 0..stream.shards.len() as u32 {
                shards.push((name.clone(), shard));
                tasks.push(tokio::spawn(follow(client.clone(), name.clone(), shard, rng.random())));
            }
            if name == CONTENDED {
                for _ in 0..CONTENDERS {
                    tasks.push(tokio::spawn(contend(client.clone(), stream.clone(), rng.random())));
                }
                continue;
            }
            for resumes in [true, false] {
                let produced = produce(client.clone(), stream.clone(), rng.random(), resumes);
                tasks.push(tokio::spawn(produced));
            }
            tasks.push(tokio::spawn(publish_one_by_one(
                client.clone(),
                stream.clone(),
                rng.random(),
            )));
        }
        for (node, address) in addresses.iter().enumerate() {
            let who = format!("node {node}");
            let reading = read_everything(client.clone(), who, address.clone(), shards.clone(), rng.random());
            tasks.push(tokio::spawn(reading));
        }
        Self { counts, stop, tasks }
    }

    /// Stops all clients after they have received their outstanding responses.
    pub async fn stop(self) -> Counts {
        self.stop.cancel();
        for task in self.tasks {
            tokio::time::timeout(TIMEOUT, task)
                .await
                .expect("a client did not stop")
                .expect("a client panicked");
        }
        self.counts
    }
}

async fn produce(client: Client, stream: v1::Stream, seed: u64, resumes: bool) {
    let mut rng = StdRng::seed_from_u64(seed);
    let who = if resumes { "producer" } else { "producer without memory" };
    let mut producer = Producer::new(client.history.clone(), &stream, rng.random(), resumes, Shape::default());
    loop {
        producer.manner = client.manner(&mut rng);
        let address = client.random_address(&mut rng).to_string();
        // Limit the session length, so that resuming on another node is exercised.
        let length = Duration::from_millis(rng.random_range(300..8_000));
        let (_, result) = client.timed_session(length, |turn| producer.run(&address, turn)).await;
        if let Err(failure) = result {
            client.counts.failed(who, &failure);
        }
        if !client.wait_to_retry().await {
            return producer.give_up();
        }
    }
}

async fn publish_one_by_one(client: Client, stream: v1::Stream, seed: u64) {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut publisher = Unary::new(client.history.clone(), &stream, rng.random(), Shape::default());
    loop {
        publisher.manner = client.manner(&mut rng);
        let address = client.random_address(&mut rng).to_string();
        let length = Duration::from_millis(rng.random_range(100..3_000));
        let result = client.timed_session(length, |turn| publisher.run(&address, turn)).await;
        if let Err(failure) = result {
            client.counts.failed("unary publisher", &failure);
        }
        if !client.wait_to_retry().await {
            return publisher.give_up();
        }
    }
}

/// Publishes messages one at a time, each conditional on the last sequence that this client saw.
async fn contend(client: Client, stream: v1::Stream, seed: u64) {
    let mut rng = StdRng::seed_from_u64(seed);
    let name = stream.spec.as_ref().unwrap().name.clone();
    let subject = subjects(&stream)[0][..1].to_vec();
    let mut last = 0;
    loop {
        let address = client.random_address(&mut rng).to_string();
        let timeout = client.manner(&mut rng).timeout;
        if let Ok(Ok(api)) = tokio::time::timeout(timeout, Api::connect(&address)).await {
            for _ in 0..rng.random_range(1..20) {
                if client.stop.is_cancelled()
                    || !attempt(&client, &mut rng, &api, &name, &subject, &mut last, timeout).await
                {
                    break;
                }
                tokio::time::sleep(client.manner.pace).await;
            }
        }
        if !client.wait_to_retry().await {
            return;
        }
    }
}

/// Sends one conditional publish. Returns `false` if the client should switch nodes. All messages share one subject, so
/// the subject's last sequence is also the shard's.
async fn attempt(
    client: &Client,
    rng: &mut StdRng,
    api: &Api,
    stream: &str,
    subject: &[String],
    last: &mut u64,
    timeout: Duration,
) -> bool {
    let history = &client.history;
    let mut records = random_records(rng, subject, Shape::default());
    records.truncate(1);
    let number = history.sending(stream, 0, 0, &mut records);
    let mut expect = v1::Expectation::default();
    if rng.random_bool(0.5) {
        expect.last_sequence = Some(*last);
        history.expects(number, Expect::Last(*last));
    } else {
        expect.subject = Some(v1::SubjectExpectation {
            subject: subject[0].clone(),
            last_sequence: *last,
        });
        let (subject, last) = (subject[0].clone(), *last);
        history.expects(number, Expect::OfSubject { subject, last });
    }
    let before = history.tail(stream, 0);
    let request = v1::PublishRequest {
        namespace: String::new(),
        stream: stream.into(),
        messages: vec![message_of(&records[0])],
        expect: Some(expect),
        ..v1::PublishRequest::default()
    };
    let mut publisher = api.publisher();
    let response = match tokio::time::timeout(timeout, publisher.publish(request)).await {
        Ok(answer) => answer.map_err(Failure::from),
        Err(_) => {
            history.gave_up(number);
            return false;
        }
    };
    match response {
        Ok(answer) => {
            let ack = &answer.get_ref().acks[0];
            history.acked(number, ack.shard, ack.sequence, ack.sequence);
            *last = ack.sequence;
            client.counts.add("expectation held");
            true
        }
        Err(failure) if failure.reason == "EXPECTATION_FAILED" => {
            let actual = failure.metadata.get("actual").and_then(|text| text.parse().ok());
            match actual {
                Some(actual) => {
                    history.expectation_failed(number, actual, before);
                    *last = actual;
                }
                None => history.violated(format!("a failed expectation without the actual value: {failure:?}")),
            }
            client.counts.add("expectation failed");
            true
        }
        Err(failure) => {
            client.counts.failed("contender", &failure);
            match failure.retry.as_str() {
                "did_not_happen" | "cannot_work" => history.refused(number),
                _ => history.gave_up(number),
            }
            false
        }
    }
}

/// Tails a shard from its beginning, switching nodes at random, and checks that there are no gaps.
async fn follow(client: Client, stream: String, shard: u32, seed: u64) {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut next = 1;
    loop {
        let address = client.random_address(&mut rng).to_string();
        let length = Duration::from_millis(rng.random_range(200..6_000));
        let session = follow_at(&client, &address, &stream, shard, &mut next);
        if let Ok(Err(failure)) = tokio::time::timeout(length, session).await {
            client.counts.failed("follower", &failure);
        }
        if !client.wait_to_retry().await {
            return;
        }
    }
}

async fn follow_at(client: &Client, address: &str, stream: &str, shard: u32, next: &mut u64) -> Result<(), Failure> {
    let Ok(api) = Api::connect(address).await else {
        return Ok(());
    };
    let at = v1::start_position::At::Sequence(*next);
    let open = v1::ReadOpen {
        stream: stream.into(),
        shards: vec![shard],
        start: Some(v1::StartPosition { at: Some(at) }),
        ..Default::default()
    };
    let mut reader = api.read(open).await?;
    loop {
        let event = tokio::select! {
            () = client.stop.cancelled() => return Ok(()),
            event = reader.next() => event?,
        };
        match event {
            Some(Event::Messages(messages)) => {
                for m in &messages {
                    if m.sequence != *next {
                        client.history.violated(format!(
                            "{stream} shard {shard}: a follower at {address} was given {}, after {}",
                            m.sequence,
                            *next - 1
                        ));
                    }
                    *next = m.sequence + 1;
                }
                client.history.saw(stream, &messages);
            }
            Some(Event::Truncated(t)) => {
                client
                    .history
                    .violated(format!("{stream} shard {shard}: unexpected truncation: {t:?}"));
            }
            Some(_) => {}
            None => return Ok(()),
        }
    }
}

/// Reads repeatedly from one node. Each read must include everything that was acknowledged before it started.
async fn read_everything(client: Client, who: String, address: String, shards: Vec<(String, u32)>, seed: u64) {
    let mut rng = StdRng::seed_from_u64(seed);
    loop {
        let timeout = Duration::from_secs(rng.random_range(2..9));
        let reading = async {
            let Ok(api) = Api::connect(&address).await else {
                return Ok(());
            };
            for _ in 0..20 {
                let (stream, shard) = &shards[rng.random_range(0..shards.len())];
                let before = client.history.tail(stream, *shard);
                if rng.random_bool(0.5) {
                    read_tail(&client, &who, &api, stream, *shard, before).await?;
                } else if before > 1 {
                    get_last(&client, &who, &api, stream, *shard, before).await?;
                }
                if !client.wait_to_retry().await {
                    break;
                }
            }
            Ok(())
        };
        match tokio::time::timeout(timeout, reading).await {
            Ok(Err(failure)) => client.counts.failed("reader", &failure),
            Ok(Ok(())) => {}
            Err(_) => client.counts.add("reader: no answer"),
        }
        if !client.wait_to_retry().await {
            return;
        }
    }
}

/// Reads the last few messages of a shard, up to the tail.
async fn read_tail(
    client: &Client,
    who: &str,
    api: &Api,
    stream: &str,
    shard: u32,
    before: u64,
) -> Result<(), Failure> {
    let from = before.saturating_sub(5).max(1);
    let at = v1::start_position::At::Sequence(from);
    let open = v1::ReadOpen {
        stream: stream.into(),
        shards: vec![shard],
        start: Some(v1::StartPosition { at: Some(at) }),
        stop_at_tail: true,
        ..Default::default()
    };
    let mut reader = api.read(open).await?;
    let mut tail = None;
    let mut seen = Vec::new();
    while let Some(event) = reader.next().await? {
        match event {
            Event::Messages(messages) => seen.extend(messages),
            Event::CaughtUp(caught_up) => {
                tail = caught_up.tails.iter().find(|t| t.shard == shard).map(|t| t.sequence);
            }
            Event::GoAway(_) => return Ok(()),
            Event::Opened(_) | Event::Truncated(_) | Event::Heartbeat(_) => {}
        }
    }
    client.history.saw(stream, &seen);
    match tail {
        Some(tail) => {
            client.history.read_whole(who, stream, shard, (from, tail), &seen);
            client.history.read_to(who, stream, shard, before, tail);
            client.counts.add("read to the tail");
        }
        None => client.history.violated(format!(
            "{stream} shard {shard}: a read at {who} ended before it was caught up"
        )),
    }
    Ok(())
}

/// Fetches the latest message that is known to have been acknowledged or read.
async fn get_last(client: &Client, who: &str, api: &Api, stream: &str, shard: u32, before: u64) -> Result<(), Failure> {
    match api.get(stream, shard, before - 1).await {
        Ok(message) if message.sequence == before - 1 => {
            client.counts.add("last message read");
            Ok(())
        }
        Ok(message) => {
            client.history.violated(format!(
                "{stream} shard {shard}: requested {} at {who}, but received {}",
                before - 1,
                message.sequence
            ));
            Ok(())
        }
        Err(failure) if ["NOT_RETAINED", "DELETED", "NO_MESSAGE"].contains(&failure.reason.as_str()) => {
            client.history.violated(format!(
                "{stream} shard {shard}: {} was known before a read at {who}, which says: {}",
                before - 1,
                failure.message
            ));
            Ok(())
        }
        Err(failure) => Err(failure),
    }
}
