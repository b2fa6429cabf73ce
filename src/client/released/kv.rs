//! Buckets, watches and locks.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_util::{Stream, StreamExt as _};

use super::convert::{Convert, Result};
use super::*;
use crate::message;

handles!(
    #[derive(Clone)]
    Bucket,
    Watch,
    Lock
);

forward!(Bucket {
    fn with_ttl(&self, ttl: Duration) -> Self;
    async fn get(&self, key: &str) -> Result<Option<Entry>>;
    async fn details(&self, key: &str, revision: Option<u64>) -> Result<Option<EntryDetails>>;
    async fn put(&self, key: &str, value: impl Into<Bytes>) -> Result<u64>;
    async fn create(&self, key: &str, value: impl Into<Bytes>) -> Result<u64>;
    async fn update(&self, key: &str, value: impl Into<Bytes>, revision: u64) -> Result<u64>;
    async fn delete(&self, key: &str, revision: Option<u64>) -> Result<()>;
    async fn purge(&self, key: &str) -> Result<()>;
    async fn history(&self, key: &str) -> Result<Vec<Entry>>;
    async fn compact(&self) -> Result<u64>;
    async fn watch(&self, keys: &str, from_now: bool) -> Result<Watch>;
    async fn watch_from(&self, keys: &str, from: WatchFrom) -> Result<Watch>;
    async fn keys(&self) -> Result<Vec<String>>;
    async fn keys_matching(&self, filter: &str) -> Result<Vec<String>>;
    async fn lock(&self, name: &str, lease: Duration) -> Result<Lock>;
    async fn try_lock(&self, name: &str, lease: Duration, wait: Duration) -> Result<Option<Lock>>;
});

forward!(Lock {
    fn token(&self) -> u64;
    fn lease(&self) -> Duration;
    fn is_held(&self) -> bool;
    fn renewal_error(&self) -> Option<ClientError>;
    async fn lost(&self);
    async fn release(self) -> Result<()>;
});

forward!(Watch {
    async fn next(&mut self) -> Result<Option<Entry>>;
    async fn next_event(&mut self) -> Result<Option<WatchEvent>>;
    fn is_caught_up(&self) -> bool;
});

impl Watch {
    /// See [`current::Watch::into_events`].
    pub fn into_events(self) -> impl Stream<Item = Result<WatchEvent>> + Send + Unpin {
        self.0.into_events().map(Convert::convert)
    }
}

impl Stream for Watch {
    type Item = Result<Entry>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.0.poll_next_unpin(cx).map(Convert::convert)
    }
}

record!(
    #[derive(Debug, Clone, Default)]
    BucketSettings {
        history: u32,
        replicas: u32,
        shards: u32,
        max_age: Option<Duration>,
        marker_ttl: Option<Duration>,
        max_value_bytes: Option<u32>,
    }
);

impl Convert<current::BucketSettings> for BucketSettings {
    fn convert(self) -> current::BucketSettings {
        message!(current::BucketSettings {
            history: self.history,
            replicas: self.replicas,
            shards: self.shards,
            max_age: self.max_age,
            marker_ttl: self.marker_ttl,
            max_value_bytes: self.max_value_bytes,
        })
    }
}

macro_rules! bucket_setters {
    ($($name:ident($type:ty)),*) => {$(
        #[doc = concat!("See [`current::BucketSettings::", stringify!($name), "()`].")]
        #[must_use]
        pub fn $name(self, value: $type) -> Self {
            Self { $name: value.into(), ..self }
        }
    )*};
}

impl BucketSettings {
    /// See [`current::BucketSettings::new`].
    pub fn new() -> Self {
        Self::default()
    }

    bucket_setters!(
        history(u32),
        replicas(u32),
        shards(u32),
        max_age(Duration),
        marker_ttl(Duration),
        max_value_bytes(u32)
    );

    /// See [`current::BucketSettings::stream_spec`].
    pub fn stream_spec(&self, name: &str) -> proto::StreamSpec {
        let settings: current::BucketSettings = self.clone().convert();
        settings.stream_spec(name).convert()
    }
}
