//! The record of one client connection.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::task::AtomicWaker;
use parking_lot::Mutex;

use super::HeldMessages;
use crate::wire::v1;

const NAME_CHARS_MAX: usize = 128;
const CONSUMERS_SHOWN: usize = 16;
const RANGES_SHOWN: usize = 8;
/// A client is frozen after this many intervals without input. Counting them keeps a pause of the node from looking like one.
const SILENT_INTERVALS_MAX: u32 = 5;
const SILENCE_INTERVAL: Duration = Duration::from_secs(2);

/// The namespace, stream and name of a consumer, and the session, which is 0 for pull requests.
type ConsumerKey = ([String; 3], u64);

/// A client's connection. Its listener creates it, and it is listed from its first authenticated request.
#[derive(Default)]
pub struct ClientConnection {
    pub(super) address: Option<SocketAddr>,
    /// The ID is empty until the connection is listed.
    pub(super) identity: Mutex<v1::ConnectedClient>,
    /// Each open session holds a clone.
    pub(crate) sessions: Arc<()>,
    consumers: Mutex<HashMap<ConsumerKey, Arc<HeldMessages>>>,
    reads: AtomicU64,
    is_closed: AtomicBool,
    on_close: AtomicWaker,
}

impl std::fmt::Debug for ClientConnection {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.address.fmt(f)
    }
}

fn is_in_use(held: &Arc<HeldMessages>) -> bool {
    Arc::strong_count(held) > 1 || held.last_deadline().is_some()
}

impl ClientConnection {
    pub fn new(address: Option<SocketAddr>) -> Arc<Self> {
        Arc::new(Self {
            address,
            ..Self::default()
        })
    }

    /// Records input on a connection whose listener sends frequent pings.
    pub fn record_read(&self) {
        self.reads.fetch_add(1, Ordering::Relaxed);
    }

    /// Completes when the client has stopped responding to pings, and never for a connection without them.
    pub(crate) async fn frozen(connection: Option<&Arc<Self>>) {
        let reads = || connection.map_or(0, |connection| connection.reads.load(Ordering::Relaxed));
        let mut silent = 0;
        while silent < SILENT_INTERVALS_MAX {
            let before = reads();
            tokio::time::sleep(SILENCE_INTERVAL).await;
            silent = if before > 0 && reads() == before { silent + 1 } else { 0 };
        }
    }

    /// Removes the connection from the list, and asks its listener to close it.
    pub fn close(&self) {
        self.is_closed.store(true, Ordering::Release);
        self.on_close.wake();
    }

    pub(super) fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Acquire)
    }

    /// Completes after [`close`](Self::close). Only the task that owns the socket may poll this.
    pub fn poll_closed(&self, cx: &Context<'_>) -> Poll<()> {
        self.on_close.register(cx.waker());
        if self.is_closed() {
            Poll::Ready(())
        } else {
            Poll::Pending
        }
    }

    /// Sets the name shown to operators, unless it is empty.
    pub(crate) fn set_name(&self, name: &str) {
        if !name.is_empty() {
            self.identity.lock().name = name.chars().filter(|c| !c.is_control()).take(NAME_CHARS_MAX).collect();
        }
    }

    /// Returns the record of the messages that the client holds from a consumer, given its namespace, stream and name.
    pub fn held(&self, names: [&str; 3], session: u64) -> Arc<HeldMessages> {
        let (mut consumers, key) = (self.consumers.lock(), (names.map(str::to_owned), session));
        if consumers.len() == consumers.capacity() && !consumers.contains_key(&key) {
            consumers.retain(|_, held| is_in_use(held));
        }
        consumers.entry(key).or_default().clone()
    }

    /// Describes the client, unless none of its names contains `filter`.
    pub(super) fn describe(&self, filter: &str) -> Option<v1::ConnectedClient> {
        let (mut client, mut consumers) = (self.identity.lock().clone(), self.consumers.lock());
        consumers.retain(|_, held| is_in_use(held));
        let texts = [
            &client.id,
            &client.protocol,
            &client.user,
            &client.token_subject,
            &client.address,
            &client.name,
        ];
        let is_match = texts.iter().any(|text| text.contains(filter));
        for ((names, _), held) in consumers.iter() {
            let [namespace, stream, name] = names.clone();
            if is_match || format!("{stream}/{name}").contains(filter) {
                let mut ranges = held.ranges();
                let held = ranges.iter().map(|range| range.count).sum();
                ranges.truncate(RANGES_SHOWN);
                client.consumers.push(v1::ClientConsumer {
                    namespace,
                    stream,
                    name,
                    held,
                    ranges,
                });
            }
        }
        client
            .consumers
            .sort_by(|a, b| (b.held, &a.stream, &a.name).cmp(&(a.held, &b.stream, &b.name)));
        client.consumers.truncate(CONSUMERS_SHOWN);
        client.sessions = Arc::strong_count(&self.sessions) as u32 - 1;
        (is_match || !client.consumers.is_empty()).then_some(client)
    }
}
