//! Reads the topics of a Kafka cluster, and retries while brokers restart or leaders change.

use std::collections::{BTreeMap, HashMap};
use std::ops::{Range, RangeInclusive};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use futures_util::future::try_join_all;
use kafka_protocol::ResponseError;
use kafka_protocol::messages::describe_configs_request::DescribeConfigsResource;
use kafka_protocol::messages::describe_configs_response::DescribeConfigsResourceResult;
use kafka_protocol::messages::list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic};
use kafka_protocol::messages::metadata_request::MetadataRequestTopic;
use kafka_protocol::messages::offset_for_leader_epoch_request::{OffsetForLeaderPartition, OffsetForLeaderTopic};
use kafka_protocol::messages::{
    DescribeConfigsRequest, FindCoordinatorRequest, ListOffsetsRequest, MetadataRequest, MetadataResponse,
    OffsetForLeaderEpochRequest, TopicName,
};
use kafka_protocol::protocol::Request;
use tokio::sync::Semaphore;
use tokio_rustls::TlsConnector;

use super::connection::{Connection, split_address};
use super::fetch::FetchSize;
use super::{Error, Login, SourceOptions, check};

/// The first version of `OffsetForLeaderEpoch` that clients may use.
const CLIENT_EPOCH_LOOKUP_FROM: i16 = 3;
const RETRY_PERIOD: Duration = Duration::from_secs(60);
const BACKOFF: Range<Duration> = Duration::from_millis(50)..Duration::from_secs(2);
/// Maximum number of requests in flight, and so of connections to one broker.
const REQUESTS_MAX: usize = 16;
/// The number of partitions of `__consumer_offsets` that [`Source::probe_coordinators`] covers. Kafka's default is 50.
const PROBED_PARTITIONS: u8 = 64;
pub(super) const READ_COMMITTED: i8 = 1;
const TOPIC_RESOURCE: i8 = 2;
/// The special timestamps of `ListOffsets`.
const EARLIEST: i64 = -2;
const LATEST: i64 = -1;

pub(super) fn topic_name(name: &str) -> TopicName {
    TopicName(name.to_owned().into())
}

pub(super) fn missing(what: &str) -> Error {
    Error::Unavailable(format!("a response omits the {what}"))
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A topic of the source.
pub(super) struct Topic {
    pub name: String,
    /// Differs in another cluster, and after the topic is recreated.
    pub identity: String,
    pub replication_factor: u32,
    /// The address of the last known leader of each partition.
    leaders: Mutex<Vec<Option<String>>>,
}

impl Topic {
    pub fn partitions(&self) -> Range<u32> {
        0..lock(&self.leaders).len() as u32
    }
}

/// The offsets of a partition.
#[derive(Clone, Copy, PartialEq)]
pub(super) struct Offsets {
    pub start: u64,
    /// The first offset of an open transaction, or `end`.
    pub stable: u64,
    pub end: u64,
}

/// A Kafka cluster.
pub struct Source {
    seeds: Vec<String>,
    tls: Option<TlsConnector>,
    login: Option<Login>,
    /// The addresses of the brokers, by ID.
    brokers: Mutex<BTreeMap<i32, String>>,
    idle: Mutex<HashMap<String, Vec<Connection>>>,
    requests: Semaphore,
    pub(super) fetch_size: FetchSize,
}

impl Source {
    /// Connects to one of the brokers in `addresses`, which have the form `HOST:PORT`.
    pub async fn connect(addresses: Vec<String>, options: SourceOptions) -> Result<Self, Error> {
        addresses
            .iter()
            .try_for_each(|address| split_address(address).map(drop))?;
        let source = Self {
            seeds: addresses,
            tls: options.connector()?,
            login: options.login,
            brokers: Mutex::default(),
            idle: Mutex::default(),
            requests: Semaphore::new(REQUESTS_MAX),
            fetch_size: FetchSize::default(),
        };
        source.metadata(Some(&[])).await?;
        Ok(source)
    }

    /// Returns the names of all topics, except Kafka's own.
    pub async fn topic_names(&self) -> Result<Vec<String>, Error> {
        let topics = self.retry(async || self.metadata(None).await).await?.topics;
        let names = topics
            .into_iter()
            .filter(|topic| !topic.is_internal)
            .filter_map(|topic| topic.name);
        let mut names = Vec::from_iter(names.map(|name| name.to_string()));
        names.sort();
        Ok(names)
    }

    pub(super) async fn retry<T>(&self, mut attempt: impl AsyncFnMut() -> Result<T, Error>) -> Result<T, Error> {
        let (deadline, mut pause) = (Instant::now() + RETRY_PERIOD, BACKOFF.start);
        loop {
            match attempt().await {
                Err(Error::Unavailable(_)) if Instant::now() < deadline => tokio::time::sleep(pause).await,
                result => return result,
            }
            pause = BACKOFF.end.min(2 * pause);
        }
    }

    /// Sends the request that `build` returns for the highest of `versions` that the broker supports.
    pub(super) async fn call<R: Request>(
        &self,
        address: &str,
        versions: RangeInclusive<i16>,
        build: impl FnOnce(i16) -> R,
    ) -> Result<R::Response, Error> {
        let call = async |connection: &mut Connection| {
            let version = connection.version::<R>(versions)?;
            connection.send(&build(version), version).await
        };
        self.with_connection(address, call).await
    }

    pub(super) async fn supports<R: Request>(&self, address: &str, version: i16) -> Result<bool, Error> {
        let check = async |connection: &mut Connection| Ok(connection.version::<R>(version..=version).is_ok());
        self.with_connection(address, check).await
    }

    pub(super) async fn with_connection<T>(
        &self,
        address: &str,
        work: impl AsyncFnOnce(&mut Connection) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let _permit = self.requests.acquire().await;
        let idle = lock(&self.idle).get_mut(address).and_then(Vec::pop);
        let mut connection = match idle {
            Some(connection) => connection,
            None => Box::pin(Connection::open(address, self.tls.as_ref(), self.login.as_ref())).await?,
        };
        let result = work(&mut connection).await;
        if result.is_ok() {
            lock(&self.idle).entry(address.to_owned()).or_default().push(connection);
        } else {
            // A broker that has restarted, or has ended idle sessions, has closed the other connections too.
            lock(&self.idle).remove(address);
        }
        result
    }

    /// Describes the named topics, or all topics, through any broker.
    async fn metadata(&self, names: Option<&[&str]>) -> Result<MetadataResponse, Error> {
        let topic = |name: &&str| MetadataRequestTopic::default().with_name(Some(topic_name(name)));
        let request = MetadataRequest::default()
            .with_topics(names.map(|names| names.iter().map(topic).collect()))
            .with_allow_auto_topic_creation(false);
        let known = Vec::from_iter(lock(&self.brokers).values().cloned());
        let mut failure = Error::InvalidOption("no broker is named".to_owned());
        for address in known.iter().chain(&self.seeds) {
            match self.call(address, 4..=12, |_| request.clone()).await {
                Ok(response) => {
                    let brokers = response.brokers.iter();
                    let brokers = brokers.map(|one| (one.node_id.0, format!("{}:{}", one.host, one.port)));
                    *lock(&self.brokers) = brokers.collect();
                    return Ok(response);
                }
                Err(error @ Error::Unavailable(_)) => failure = error,
                Err(error) => return Err(error),
            }
        }
        Err(failure)
    }

    /// Returns the addresses of all brokers. Fails while a partition has no leader, because a coordinator may be missing.
    pub(super) async fn coordinators(&self) -> Result<Vec<String>, Error> {
        let topics = self.metadata(Some(&["__consumer_offsets"])).await?.topics;
        if topics
            .iter()
            .flat_map(|topic| &topic.partitions)
            .any(|partition| partition.leader_id.0 < 0)
        {
            return Err(Error::Unavailable("some groups have no coordinator".to_owned()));
        }
        let brokers = Vec::from_iter(lock(&self.brokers).values().cloned());
        if topics
            .iter()
            .any(|topic| topic.error_code == ResponseError::TopicAuthorizationFailed.code())
        {
            self.probe_coordinators(brokers.first().ok_or_else(|| missing("brokers"))?)
                .await?;
        }
        Ok(brokers)
    }

    /// Fails if a partition of `__consumer_offsets` has no leader, for a user who may not describe that topic. Kafka assigns groups to
    /// partitions by Java's string hash, which is consecutive for names that differ by one in their last character.
    async fn probe_coordinators(&self, address: &str) -> Result<(), Error> {
        let probe = async |index: u8| {
            let group = format!("mainstem-import-{}", char::from(b'0' + index));
            let request = FindCoordinatorRequest::default().with_key(group.into());
            let response = self.call(address, 0..=3, |_| request).await?;
            check(response.error_code, "the search for the coordinators of all groups")
        };
        try_join_all((0..PROBED_PARTITIONS).map(&probe)).await.map(drop)
    }

    async fn describe(&self, name: &str) -> Result<Topic, Error> {
        let mut response = self.metadata(Some(&[name])).await?;
        let mut topic = response.topics.pop().ok_or_else(|| missing("topic"))?;
        if topic.error_code == ResponseError::UnknownTopicOrPartition.code() {
            return Err(Error::UnknownTopic);
        }
        check(topic.error_code, "Metadata")?;
        topic.partitions.sort_by_key(|partition| partition.partition_index);
        let brokers = lock(&self.brokers);
        let leaders = topic
            .partitions
            .iter()
            .map(|one| brokers.get(&one.leader_id.0).cloned());
        Ok(Topic {
            name: name.to_owned(),
            identity: format!("{} {}", response.cluster_id.unwrap_or_default(), topic.topic_id),
            // A reassignment adds replicas for a while.
            replication_factor: topic
                .partitions
                .iter()
                .map(|one| one.replica_nodes.len() as u32)
                .min()
                .unwrap_or(1),
            leaders: Mutex::new(leaders.collect()),
        })
    }

    pub(super) async fn topic(&self, name: &str) -> Result<Topic, Error> {
        self.retry(async || self.describe(name).await).await
    }

    /// Updates the leaders. Fails if the topic has been recreated, or has more partitions.
    pub(super) async fn refresh(&self, topic: &Topic) -> Result<(), Error> {
        let current = match self.describe(&topic.name).await {
            // A broker that is starting does not know all topics yet.
            Err(Error::UnknownTopic) => return Err(missing("topic")),
            current => current?,
        };
        if current.identity != topic.identity || current.partitions() != topic.partitions() {
            return Err(Error::Source(
                "the topic was recreated or enlarged during its import".to_owned(),
            ));
        }
        lock(&topic.leaders).clone_from(&lock(&current.leaders));
        Ok(())
    }

    /// Runs `work` with the address of a partition's leader.
    pub(super) async fn at_leader<T>(
        &self,
        topic: &Topic,
        partition: u32,
        work: impl AsyncFn(&str) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let mut is_repeated = false;
        self.retry(async || {
            if std::mem::replace(&mut is_repeated, true) {
                self.refresh(topic).await?;
            }
            let leader = lock(&topic.leaders)[partition as usize].clone();
            work(&leader.ok_or_else(|| Error::Unavailable(format!("partition {partition} has no leader")))?).await
        })
        .await
    }

    pub(super) async fn settings(&self, topic: &Topic) -> Result<Vec<DescribeConfigsResourceResult>, Error> {
        let resource = DescribeConfigsResource::default()
            .with_resource_type(TOPIC_RESOURCE)
            .with_resource_name(topic.name.clone().into())
            .with_configuration_keys(None);
        let request = DescribeConfigsRequest::default().with_resources(vec![resource]);
        self.at_leader(topic, 0, async |leader| {
            let result = self.call(leader, 1..=4, |_| request.clone()).await?.results.pop();
            let result = result.ok_or_else(|| missing("settings"))?;
            check(result.error_code, "DescribeConfigs")?;
            Ok(result.configs)
        })
        .await
    }

    pub(super) async fn offsets(&self, topic: &Topic, partition: u32) -> Result<Offsets, Error> {
        let list = async |leader: &str, timestamp, isolation| {
            let wanted = ListOffsetsPartition::default()
                .with_partition_index(partition as i32)
                .with_timestamp(timestamp);
            let wanted = ListOffsetsTopic::default()
                .with_name(topic_name(&topic.name))
                .with_partitions(vec![wanted]);
            let request = ListOffsetsRequest::default()
                .with_replica_id((-1).into())
                .with_isolation_level(isolation)
                .with_topics(vec![wanted]);
            let found = self.call(leader, 2..=6, |_| request).await?.topics.pop();
            let found = found
                .and_then(|mut topic| topic.partitions.pop())
                .ok_or_else(|| missing("partition"))?;
            check(found.error_code, &format!("the offsets of partition {partition}"))?;
            u64::try_from(found.offset).map_err(|_| missing("offset"))
        };
        self.at_leader(topic, partition, async |leader| {
            Ok(Offsets {
                start: list(leader, EARLIEST, 0).await?,
                stable: list(leader, LATEST, READ_COMMITTED).await?,
                end: list(leader, LATEST, 0).await?,
            })
        })
        .await
    }

    /// Returns whether a partition has lost records that were written below the offset `end` in the leader epoch `epoch`. Always
    /// `false` before Kafka 2.3, which tells only other brokers.
    pub(super) async fn has_truncated(
        &self,
        topic: &Topic,
        partition: u32,
        epoch: u32,
        end: u64,
    ) -> Result<bool, Error> {
        let wanted = OffsetForLeaderPartition::default()
            .with_partition(partition as i32)
            .with_leader_epoch(epoch as i32);
        let wanted = OffsetForLeaderTopic::default()
            .with_topic(topic_name(&topic.name))
            .with_partitions(vec![wanted]);
        let request = OffsetForLeaderEpochRequest::default()
            .with_replica_id((-1).into())
            .with_topics(vec![wanted]);
        self.at_leader(topic, partition, async |leader| {
            if !self
                .supports::<OffsetForLeaderEpochRequest>(leader, CLIENT_EPOCH_LOOKUP_FROM)
                .await?
            {
                return Ok(false);
            }
            let found = self.call(leader, 3..=4, |_| request.clone()).await?.topics.pop();
            let found = found
                .and_then(|mut topic| topic.partitions.pop())
                .ok_or_else(|| missing("partition"))?;
            check(found.error_code, &format!("the leader epochs of partition {partition}"))?;
            // The response describes the latest epoch up to the requested one that the partition has.
            Ok(found.leader_epoch != epoch as i32 || found.end_offset < end as i64)
        })
        .await
    }
}
