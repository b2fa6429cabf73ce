//! Runs the application's operations one at a time, and checks each against the model.

use std::collections::HashSet;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use mainstem::client::{ClientError, ConsumerConfig, Message, RetryClass};
use rand::distr::{Alphanumeric, SampleString as _};
use rand::rngs::StdRng;
use rand::{Rng as _, RngExt as _, SeedableRng as _};

use super::app::{App, CONSUMER, Delivery, bounded};
use super::case::{Case, Event, Fill, Kind, Link, Protocol, Shards};
use super::deployment::{Deployment, eventually};
use super::features;
use super::model::{Ack, Draft, Model, Position, position};
use crate::harness::TIMEOUT;

pub const SUBJECTS: usize = 16;
/// A second stream, which no event may affect.
pub const BYSTANDER: &str = "bystander";
const ACK_WAIT: Duration = Duration::from_secs(2);
const SHORT_TTL: Duration = Duration::from_secs(1);

pub struct Workload {
    pub case: Case,
    pub rng: StdRng,
    pub model: Model,
    pub app: App,
    pub deployment: Deployment,
    /// A failed publish, which must be repeated before any other operation.
    pending: Option<Draft>,
    /// The IDs of the messages that went through the protocol of the case.
    published: HashSet<Option<String>>,
    /// A message that the application receives but does not acknowledge.
    pub withheld: Option<Position>,
}

/// Retries an operation that the model allows. One permanent error is tolerated, because it can end an outdated session.
async fn retry<T>(mut attempt: impl AsyncFnMut() -> Result<T>) -> T {
    let mut permanent_errors = 0;
    eventually(async || {
        let result = attempt().await;
        if let Some(error) = result
            .as_ref()
            .err()
            .and_then(|error| error.downcast_ref::<ClientError>())
        {
            permanent_errors += u32::from(error.retry == RetryClass::CannotWork);
            assert!(permanent_errors < 2, "a valid request was rejected: {error}");
        }
        result
    })
    .await
}

impl Workload {
    pub async fn start(case: Case, seed: u64) -> Self {
        let deployment = Deployment::start(case).await;
        let mut workload = Self {
            case,
            rng: StdRng::seed_from_u64(xxhash_rust::xxh3::xxh3_64_with_seed(case.to_string().as_bytes(), seed)),
            model: Model::new(case),
            app: App::new(case, deployment.home.route(0)),
            deployment,
            pending: None,
            published: HashSet::new(),
            withheld: None,
        };
        workload.declare(BYSTANDER, &format!("stream create {BYSTANDER}")).await;
        workload.check_bystander().await;
        workload.create_stream().await;
        workload.reconnect().await;
        workload
    }

    pub async fn reconnect(&mut self) {
        if self.case.link == Link::Protected {
            self.deployment.wait_for_protection(self.case.stream()).await;
        }
        self.app = App::new(self.case, self.deployment.route(self.case).await);
    }

    /// Creates a stream at home. With shared names, the same command in the other region must give that stream.
    pub async fn declare(&self, stream: &str, command: &str) {
        let home = &self.deployment.home;
        let command = format!("{command} --replicas {}", home.cluster.nodes.len().min(3));
        home.run(&command).await;
        if self.case.link != Link::Separate {
            let other = self.deployment.other.as_ref().unwrap();
            other.run(&command).await;
            let original = retry(async || Ok(home.admin.get_stream(stream).await?)).await;
            let spec = original.spec.unwrap();
            let (declared, _) = retry(async || Ok(other.admin.create_stream(spec.clone()).await?)).await;
            assert_eq!(
                declared.stream_id, original.stream_id,
                "each region has its own {stream}"
            );
        }
    }

    /// Creates the stream with its consumer, and one batch in each shard that has a message for each subject.
    pub async fn create_stream(&mut self) {
        let (case, stream) = (self.case, self.case.stream());
        let command = match case.kind {
            Kind::Limits => "stream create s",
            Kind::WorkQueue => "stream create s --retention work-queue",
            Kind::Interest => "stream create s --retention interest",
            Kind::Bucket => "kv create s",
            Kind::Ttl => "stream create s --allow-ttl",
            Kind::Counters => "stream create s --counters --max-per-subject 1",
        };
        let level = if case.is_mirrored() {
            " --durability mirrored"
        } else {
            ""
        };
        let is_topic = case.protocol == Protocol::Kafka && case.shards == Shards::Several;
        let explicit = if is_topic { " --explicit-shards" } else { "" };
        self.declare(
            stream,
            &format!("{command}{level}{explicit} --shards {}", case.shard_count()),
        )
        .await;
        let admin = self.deployment.home.admin.clone();
        let consumer = ConsumerConfig::new(CONSUMER).ack_wait(ACK_WAIT).build();
        retry(async || Ok(admin.create_consumer(stream, consumer.clone()).await?)).await;

        let drafts: Vec<Draft> = (0..SUBJECTS).map(|key| self.draft(case.subject(key), false)).collect();
        let messages: Vec<Message> = drafts.iter().map(|draft| draft.message.clone()).collect();
        let acks = retry(async || Ok(admin.publish(stream, messages.clone(), None).await?)).await;
        (self.model, self.pending) = (Model::new(case), None);
        for (draft, ack) in drafts.into_iter().zip(acks) {
            self.model.store(draft, ack.shard, ack.sequence);
        }
        if case.fill == Fill::NearlyFull {
            let fullest = *self.model.tails.iter().max().unwrap() as usize - 1;
            let limit = fullest + if case.kind.keeps_one_per_subject() { 0 } else { 4 };
            let discard = if case.kind == Kind::Limits { "old" } else { "new" };
            let edit = format!("stream edit {stream} --max-messages {limit} --discard {discard} --yes");
            self.deployment.home.run(&edit).await;
            self.model.limit = Some(limit);
        }
    }

    pub async fn remove_stream(&mut self) {
        self.app.drop_consumer();
        let remove = format!("stream rm {} --now --yes", self.case.stream());
        // A policy renames the stream's mirror, so the other region needs no command.
        self.deployment.home.run(&remove).await;
    }

    /// A bucket must span several pieces of a backup, so that its values change between the pieces.
    pub fn message_bytes(&self) -> usize {
        if self.case.kind == Kind::Bucket && self.case.event == Event::Restore {
            64 << 10
        } else {
            1 << 10
        }
    }

    pub fn draft(&mut self, subject: String, expires: bool) -> Draft {
        let created = Instant::now();
        let mut message = if self.case.kind == Kind::Counters {
            // An increment has no payload. The padding makes its batch large enough for a blob or payload file.
            let bytes = self.message_bytes();
            Message::new(subject, "")
                .with_header("Mainstem-Increment", "1")
                .with_header("Padding", Alphanumeric.sample_string(&mut self.rng, bytes))
        } else {
            let mut payload = vec![0; self.message_bytes()];
            self.rng.fill_bytes(&mut payload);
            Message::new(subject, payload)
        };
        if self.case.kind == Kind::Ttl {
            message = message.with_ttl(if expires { SHORT_TTL } else { 60 * TIMEOUT });
        }
        Draft {
            message: message.with_message_id(Alphanumeric.sample_string(&mut self.rng, 24)),
            created,
            expires: expires.then_some(created + SHORT_TTL),
        }
    }

    /// Returns a message for a random subject, or `None` if every shard is full.
    fn next_draft(&mut self) -> Option<Draft> {
        let first = self.rng.random_range(0..SUBJECTS);
        let subject = (first..first + SUBJECTS)
            .map(|key| self.case.subject(key % SUBJECTS))
            .find(|subject| self.model.accepts(subject))?;
        Some(self.draft(subject, self.case.kind == Kind::Ttl))
    }

    /// Makes one attempt to publish the pending message, or else a new one.
    pub async fn try_publish(&mut self) -> Result<()> {
        if self.pending.is_none() {
            self.pending = self.next_draft();
        }
        if let Some(draft) = &self.pending {
            let sequence = bounded("a publish", self.app.publish(&draft.message)).await?;
            let shard = self.model.shard_of(&draft.message.subject);
            self.published.insert(draft.message.message_id.clone());
            self.model.store(self.pending.take().unwrap(), shard, sequence);
        }
        Ok(())
    }

    pub async fn publish(&mut self) {
        retry(async || self.try_publish().await).await;
    }

    /// Publishes a message that does not expire to the first subject.
    pub async fn publish_lasting(&mut self) {
        self.pending = Some(self.draft(self.case.subject(0), false));
        self.publish().await;
    }

    /// Publishes each shard's last message again. The next read fails if the stream has forgotten the message's ID.
    pub async fn repeat_publishes(&mut self) {
        for (shard, tail) in (0u32..).zip(self.model.tails.clone()) {
            let (_, last) = self.model.log.range((shard, 0)..(shard, tail)).next_back().unwrap();
            let draft = last.draft.clone();
            // A Kafka producer can repeat only its own records.
            let can_repeat =
                self.case.protocol != Protocol::Kafka || self.published.contains(&draft.message.message_id);
            // A bucket's duplicate window is one minute.
            if can_repeat && draft.created.elapsed() < Duration::from_secs(30) {
                retry(async || bounded("a repeated publish", self.app.publish(&draft.message)).await).await;
            }
        }
        self.read().await;
    }

    pub async fn try_read(&mut self) -> Result<()> {
        let messages = bounded("a read", self.app.read()).await?;
        self.model.check_read(&messages);
        Ok(())
    }

    pub async fn read(&mut self) {
        retry(async || self.try_read().await).await;
    }

    pub async fn try_receive(&mut self) -> Result<Option<Delivery>> {
        let delivery = bounded("a receive", self.app.receive()).await?;
        Ok(delivery.inspect(|delivery| self.model.check_delivery(&delivery.message)))
    }

    /// Receives and acknowledges at most one message, and returns its position.
    pub async fn try_consume(&mut self) -> Result<Option<Position>> {
        let Some(delivery) = self.try_receive().await? else {
            return Ok(None);
        };
        let at = position(&delivery.message);
        if self.withheld != Some(at) {
            let is_confirmed = bounded("an ack", self.app.ack(delivery)).await.is_ok();
            self.model
                .ack(at, if is_confirmed { Ack::Confirmed } else { Ack::Unknown });
        }
        Ok(Some(at))
    }

    pub async fn consume(&mut self) -> Option<Position> {
        retry(async || self.try_consume().await).await
    }

    /// Consumes until no message is ready, or until the withheld one arrives.
    pub async fn consume_available(&mut self) {
        for _ in 0..self.model.log.len() {
            if self.consume().await.is_none_or(|at| Some(at) == self.withheld) {
                break;
            }
        }
    }

    /// Publishes and consumes a few messages, and reads the stream.
    pub async fn round(&mut self) {
        for _ in 0..self.rng.random_range(4..7) {
            self.publish().await;
            self.consume().await;
        }
        self.read().await;
    }

    /// Consumes until every message has been delivered, and every due deletion has happened.
    pub async fn drain(&mut self) {
        eventually(async || {
            self.consume_available().await;
            self.read().await;
            let outstanding = self.model.outstanding();
            ensure!(outstanding.is_empty(), "not delivered or not deleted: {outstanding:?}");
            Ok(())
        })
        .await;
    }

    /// Checks that the other stream accepts a publish, and still has its first message.
    pub async fn check_bystander(&self) {
        let admin = &self.deployment.home.admin;
        retry(async || {
            admin
                .publish(BYSTANDER, vec![Message::new(BYSTANDER, "x")], None)
                .await?;
            admin.get_by_sequence(BYSTANDER, 0, 1).await?;
            Ok(())
        })
        .await;
    }

    /// Fills a shard of a drained stream, and checks that it holds exactly as many messages as its limit allows.
    async fn check_limit(&mut self) {
        let subject = self.case.subject(0);
        for _ in 0..self.model.limit.map_or(0, |limit| limit + 1) {
            if self.model.accepts(&subject) {
                self.publish_lasting().await;
            } else {
                let draft = self.draft(subject.clone(), false);
                let mut route = self.app.route.clone();
                route.config.retry_for = Duration::from_millis(200);
                let mut app = App::new(self.case, route);
                let result = bounded("a publish beyond the limit", app.publish(&draft.message)).await;
                assert!(result.is_err(), "a full shard accepted a message");
                break;
            }
        }
        self.read().await;
    }

    /// Checks that the stream behaves normally after the event.
    pub async fn finish(&mut self) {
        self.round().await;
        self.drain().await;
        Box::pin(features::after_event(self)).await;
        self.drain().await;
        self.check_limit().await;
        self.check_bystander().await;
        for region in self.deployment.other.iter().chain([&self.deployment.home]) {
            region.run("cluster health").await;
        }
    }
}
