//! The context of one request, and the lookup of its topics.

use std::collections::HashSet;
use std::hash::Hash;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::{FutureExt, StreamExt};
use kafka_protocol::protocol::StrBytes;
use tokio::sync::OnceCell;
use uuid::Uuid;

use crate::Kafka;
use crate::base::reason;
use crate::error::{Code, Error, Result};
use crate::frame::Header;
use crate::model::StreamId;
use crate::service::{Permission, RequestContext, Service, ServiceError, StreamView};
use crate::wire::kafka::{stream_name, topic_name};
use crate::wire::spec::check_name;
use crate::wire::v1::StreamState;

const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of topics, partitions or groups of one list that are served concurrently.
const CONCURRENCY_MAX: usize = 32;

pub struct Request<'a> {
    pub kafka: &'a Arc<Kafka>,
    pub service: &'a Service,
    pub context: &'a RequestContext,
    pub namespace: &'a str,
    pub header: Header,
    pub caught_up: OnceCell<Result<()>>,
    /// Set if a write was rejected because another region writes its stream.
    pub needs_writer: AtomicBool,
}

impl Request<'_> {
    /// Catches up with the catalog, at most once.
    pub async fn catch_up(&self) -> Result<()> {
        let catch_up = || async { Ok(tokio::time::timeout(CATCH_UP_TIMEOUT, self.service.catch_up()).await??) }.boxed();
        self.caught_up
            .get_or_init(catch_up)
            .await
            .clone()
            .map_err(|error| error.if_temporary(Code::NotLeaderOrFollower))
    }

    /// Converts the error of a write.
    pub fn write_error(&self, error: ServiceError) -> Error {
        self.needs_writer
            .fetch_or(error.reason == reason::STREAM_IS_MIRROR, Ordering::Relaxed);
        error.into()
    }

    /// Looks up a topic that the caller may see. A stale catalog never makes it unknown.
    pub async fn topic(&self, topic: &str) -> Result<Arc<StreamView>> {
        let name = stream_name(topic);
        if check_name(&name).is_err() || topic == "." || topic == ".." {
            return Err(Error::new(
                Code::InvalidTopicException,
                "a topic's name may have only letters, digits, '.', '_' and '-'",
            ));
        }
        let visible = Permission::visible(self.namespace, &name);
        // A watched cluster counts only the permission that the operation needs.
        if !self.context.allows(visible) {
            self.context.require(visible)?;
        }
        let find = || {
            self.service
                .stream_for_name(self.namespace, &name)
                .filter(|stream| topic_name(&stream.spec) == topic)
        };
        self.find(find, Code::UnknownTopicOrPartition).await
    }

    pub async fn topic_by_id(&self, id: Uuid) -> Result<Arc<StreamView>> {
        let is_visible = |stream: &Arc<StreamView>| {
            stream.spec.namespace == self.namespace
                && self
                    .context
                    .allows(Permission::visible(self.namespace, &stream.spec.name))
        };
        self.find(
            || {
                self.service
                    .stream_for_id(StreamId::new(id.as_u128()))
                    .filter(is_visible)
            },
            Code::UnknownTopicId,
        )
        .await
    }

    async fn find(&self, lookup: impl Fn() -> Option<Arc<StreamView>>, unknown: Code) -> Result<Arc<StreamView>> {
        let find = || match lookup() {
            Some(stream) if stream.state == StreamState::Active && !stream.is_restoring() => Ok(stream),
            Some(stream) if stream.state != StreamState::Removed => Err(Code::NotLeaderOrFollower.into()),
            Some(_) | None => Err(unknown.into()),
        };
        if let Ok(stream) = find() {
            return Ok(stream);
        }
        self.catch_up().await?;
        find()
    }

    /// Returns the topics that the caller may see, according to this node's catalog.
    pub fn topics(&self) -> Vec<Arc<StreamView>> {
        self.service.active_streams(self.context, self.namespace)
    }
}

/// Returns the stream and the shard of a partition.
pub fn partition(topic: &Result<Arc<StreamView>>, index: i32) -> Result<(&Arc<StreamView>, u32)> {
    let stream = topic.as_ref().map_err(Error::clone)?;
    Ok((
        stream,
        stream
            .shards
            .get(index as usize)
            .ok_or(Code::UnknownTopicOrPartition)?
            .index,
    ))
}

pub fn topic_id(stream: &StreamView) -> Uuid {
    Uuid::from_u128(stream.id.get())
}

/// Copies a string into a field of a response.
pub fn text<T: From<StrBytes>>(text: &str) -> T {
    StrBytes::from_string(text.to_owned()).into()
}

/// Removes repeated items, with which a small request could cause a large response.
pub fn distinct<T, K: Hash + Eq>(mut items: Vec<T>, key: impl Fn(&T) -> K) -> Vec<T> {
    let mut seen = HashSet::new();
    items.retain(|item| seen.insert(key(item)));
    items
}

/// Serves the items of a list concurrently, and returns the results in order.
pub fn each<'a, T, F>(items: Vec<T>, serve: impl FnMut(T) -> F + Send + 'a) -> BoxFuture<'a, Vec<F::Output>>
where
    T: Send + 'a,
    F: Future<Output: Send> + Send + 'a,
{
    futures_util::stream::iter(items)
        .map(serve)
        .buffered(CONCURRENCY_MAX)
        .collect()
        .boxed()
}
