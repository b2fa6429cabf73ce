//! Service calls over peer sessions.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use mainstem::base::RetryClass;
use mainstem::model::NodeId;
use mainstem::raft::transport::{CallFailure, PeerMethod, PeerService};
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use super::net::Proxy;
use crate::cluster::*;

/// Echoes each payload once it gets a permit, and records the order in which calls arrive.
struct Echo {
    received: Mutex<Vec<Bytes>>,
    allowed: Arc<Semaphore>,
    in_flight: Arc<AtomicUsize>,
}

impl Echo {
    fn new(allowed: usize) -> Arc<Self> {
        Arc::new(Self {
            received: Mutex::default(),
            allowed: Arc::new(Semaphore::new(allowed)),
            in_flight: Arc::default(),
        })
    }
}

/// Decrements the in-flight count when a call completes or is dropped.
struct InFlightGuard(Arc<AtomicUsize>);

impl Drop for InFlightGuard {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl PeerService for Echo {
    fn call(&self, from: NodeId, method: PeerMethod, payload: Bytes) -> BoxFuture<'static, Result<Bytes, CallFailure>> {
        assert_eq!((from, method), (NodeId::new(1), PeerMethod::Publish));
        self.received.lock().push(payload.clone());
        self.in_flight.fetch_add(1, Ordering::Relaxed);
        let in_flight = InFlightGuard(self.in_flight.clone());
        let allowed = self.allowed.clone();
        async move {
            let _in_flight = in_flight;
            allowed.acquire().await.unwrap().forget();
            match &payload[..] {
                b"reject" => Err(CallFailure {
                    message: "rejected on request".into(),
                    retry: RetryClass::CannotWork,
                }),
                _ => Ok(payload),
            }
        }
        .boxed()
    }
}

const SECOND: NodeId = NodeId::new(2);

#[tokio::test(flavor = "multi_thread")]
async fn calls_arrive_in_order_and_get_their_own_responses() {
    let cluster = TestCluster::new(2, Settings::default()).await;
    let echo = Echo::new(Semaphore::MAX_PERMITS);
    cluster.node(1).peers.serve_calls([PeerMethod::Publish], echo.clone());
    let peers = &cluster.node(0).peers;
    let mut calls = Vec::new();
    for n in 0..500u32 {
        // Mix large and small calls, which must stay in order.
        let payload = Bytes::from(vec![n as u8; if n % 3 == 0 { 100_000 } else { 10 } + n as usize]);
        let call = peers
            .begin_call(SECOND, PeerMethod::Publish, payload.clone(), TIMEOUT)
            .await;
        calls.push((payload, tokio::spawn(call.unwrap().response())));
    }
    let mut sent = Vec::new();
    for (payload, call) in calls {
        assert_eq!(call.await.unwrap().unwrap(), payload);
        sent.push(payload);
    }
    assert_eq!(*echo.received.lock(), sent);
    let rejected = peers
        .call(SECOND, PeerMethod::Publish, "reject".into(), TIMEOUT)
        .await
        .unwrap_err();
    assert_eq!(
        (rejected.message.as_str(), rejected.retry, rejected.rejected),
        ("rejected on request", RetryClass::CannotWork, true)
    );
    // An unregistered method behaves as on a node that is starting or stopping.
    let unserved = peers
        .call(SECOND, PeerMethod::Lookup, "x".into(), TIMEOUT)
        .await
        .unwrap_err();
    assert_eq!((unserved.retry, unserved.rejected), (RetryClass::DidNotHappen, true));
    // A node may call itself.
    let own = Echo::new(Semaphore::MAX_PERMITS);
    peers.serve_calls([PeerMethod::Publish], own);
    let response = peers
        .call(NodeId::new(1), PeerMethod::Publish, "own".into(), TIMEOUT)
        .await;
    assert_eq!(response.unwrap(), "own");
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn in_flight_calls_are_bounded_and_time_out() {
    let settings = Settings {
        tune: |config| config.inflight_bytes_max = 4 << 20,
        ..Settings::default()
    };
    let cluster = TestCluster::new(2, settings).await;
    let echo = Echo::new(0);
    cluster.node(1).peers.serve_calls([PeerMethod::Publish], echo.clone());
    let peers = &cluster.node(0).peers;
    let short = Duration::from_secs(3);
    // Calls may use half of the budget, which fits two payloads of 1 MiB.
    let payload = Bytes::from(vec![7; 1 << 20]);
    let mut calls = Vec::new();
    for _ in 0..2 {
        calls.push(
            peers
                .begin_call(SECOND, PeerMethod::Publish, payload.clone(), TIMEOUT)
                .await
                .unwrap(),
        );
    }
    let one_more = peers
        .call(SECOND, PeerMethod::Publish, payload.clone(), short)
        .await
        .unwrap_err();
    assert_eq!(
        (one_more.retry, one_more.rejected),
        (RetryClass::DidNotHappen, false),
        "{one_more}"
    );
    until("both calls arrive", || echo.received.lock().len() == 2).await;
    // A response releases the budget even if the caller has not read it yet.
    echo.allowed.add_permits(2);
    until("both responses arrive", || {
        let links = peers.links();
        links
            .iter()
            .any(|l| l.node == SECOND && l.up && l.unanswered_bytes == 0)
    })
    .await;
    for call in calls {
        assert_eq!(call.response().await.unwrap(), payload);
    }
    // A call that times out may have happened, and the callee aborts it.
    let late = peers
        .call(SECOND, PeerMethod::Publish, "late".into(), short)
        .await
        .unwrap_err();
    assert_eq!(late.retry, RetryClass::MayHaveHappened, "{late}");
    until("the callee aborts the call", || {
        echo.in_flight.load(Ordering::Relaxed) == 0
    })
    .await;
    until("the budget is released", || {
        peers.links().iter().all(|l| l.unanswered_bytes == 0)
    })
    .await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn retry_class_distinguishes_down_peer_from_lost_call() {
    let mut cluster = TestCluster::new(2, Settings::default()).await;
    let echo = Echo::new(0);
    cluster.node(1).peers.serve_calls([PeerMethod::Publish], echo.clone());
    let proxy = Proxy::new(cluster.node(1).address.clone()).await;
    cluster.node(0).map.set_node(SECOND, proxy.address.clone());
    cluster.node(0).map.set_names([(SECOND, "eu3".to_owned())]);
    let peers = cluster.node(0).peers.clone();
    let call = peers
        .begin_call(SECOND, PeerMethod::Publish, "x".into(), TIMEOUT)
        .await
        .unwrap();
    until("the call arrives", || echo.received.lock().len() == 1).await;
    cluster.kill(1).await;
    let lost = call.response().await.unwrap_err();
    assert_eq!(
        (lost.retry, lost.rejected),
        (RetryClass::MayHaveHappened, false),
        "{lost}"
    );
    until("the link is down", || peers.links().iter().all(|l| !l.up)).await;
    let down = peers
        .call(SECOND, PeerMethod::Publish, "y".into(), Duration::from_secs(5))
        .await
        .unwrap_err();
    assert_eq!((down.retry, down.rejected), (RetryClass::DidNotHappen, false), "{down}");
    let nobody = peers
        .call(NodeId::new(9), PeerMethod::Publish, "z".into(), TIMEOUT)
        .await
        .unwrap_err();
    assert_eq!(nobody.retry, RetryClass::DidNotHappen, "{nobody}");
    for (error, node) in [(lost, "node eu3 "), (down, "node eu3 "), (nobody, "node #9 ")] {
        assert!(error.message.contains(node), "{error}");
    }
    assert_eq!(echo.received.lock().len(), 1);
    cluster.shutdown().await;
}
