//! A light workload for multi-region tests, and a reader that checks a mirror concurrently. Both cycle through their
//! addresses on failure, so the addresses must be stable across restarts.

use std::sync::Arc;
use std::time::Duration;

use mainstem_client::proto as v1;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use super::api::{Api, Read};
use super::copies::MirrorHistory;
use super::load::{Pacing, Producer, Shape, Unary};
use super::{History, TIMEOUT};

/// How long to wait for a node before trying the next one.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
const PACING: Pacing = Pacing {
    window: 4,
    pace: Duration::from_millis(60),
    timeout: RESPONSE_TIMEOUT,
    cluster: true,
};
const SHAPE: Shape = Shape {
    records_max: 4,
    payload_max: 200,
};
/// Delay before a publisher tries the next address.
const RETRY_DELAY: Duration = Duration::from_millis(100);
const READ_INTERVAL: Duration = Duration::from_millis(500);

/// Sleeps for `after`. Returns `false` if `stop` is cancelled first.
async fn sleep_unless_stopped(stop: &CancellationToken, after: Duration) -> bool {
    stop.run_until_cancelled(tokio::time::sleep(after)).await.is_some()
}

/// A resuming producer and a unary publisher with message IDs. Both retry unacknowledged messages.
pub struct Writers {
    stop: CancellationToken,
    tasks: [JoinHandle<()>; 2],
}

impl Writers {
    pub fn start(history: &Arc<History>, addresses: &[String], stream: &v1::Stream, seed: u64) -> Self {
        let stop = CancellationToken::new();
        let mut producer = Producer::new(history.clone(), stream, seed, true, SHAPE);
        producer.manner = PACING;
        let (all, stopped) = (addresses.to_vec(), stop.clone());
        let sessions = tokio::spawn(async move {
            for address in all.iter().cycle() {
                let _ = producer.run(address, stopped.clone()).await;
                if !sleep_unless_stopped(&stopped, RETRY_DELAY).await {
                    return producer.give_up();
                }
            }
        });
        let mut unary = Unary::new(history.clone(), stream, !seed, SHAPE);
        unary.manner = PACING;
        let (all, stopped) = (addresses.to_vec(), stop.clone());
        let calls = tokio::spawn(async move {
            for address in all.iter().cycle() {
                let _ = unary.run(address, stopped.clone()).await;
                if !sleep_unless_stopped(&stopped, RETRY_DELAY).await {
                    return unary.give_up();
                }
            }
        });
        Self {
            stop,
            tasks: [sessions, calls],
        }
    }

    /// Stops both publishers after they have received their outstanding responses.
    pub async fn stop(self) {
        self.stop.cancel();
        for task in self.tasks {
            let ended = tokio::time::timeout(TIMEOUT, task).await;
            ended.expect("a publisher does not end").expect("a publisher panicked");
        }
    }
}

/// Repeatedly reads a mirror and then its origin.
pub struct Watcher {
    stop: CancellationToken,
    task: JoinHandle<MirrorHistory>,
}

impl Watcher {
    /// Starts the reader. Pass an empty `origin` if the two streams swap roles during the test.
    pub fn start(stream: &str, mirror: &[String], origin: &[String]) -> Self {
        let stop = CancellationToken::new();
        let (stream, mirror, origin, stopped) = (stream.to_owned(), mirror.to_vec(), origin.to_vec(), stop.clone());
        let task = tokio::spawn(async move {
            let mut history = MirrorHistory::default();
            let watch = async {
                for turn in 0..usize::MAX {
                    if let Some(read) = read_at(&mirror, turn, &stream).await {
                        history.saw(read);
                    }
                    if let Some(read) = read_at(&origin, turn, &stream).await {
                        history.saw_origin(&read);
                    }
                    tokio::time::sleep(READ_INTERVAL).await;
                }
            };
            stopped.run_until_cancelled(watch).await;
            history
        });
        Self { stop, task }
    }

    pub async fn stop(self) -> MirrorHistory {
        self.stop.cancel();
        self.task.await.expect("the watcher panicked")
    }
}

/// Reads a whole stream from the address selected by `turn`. Returns `None` on failure.
async fn read_at(addresses: &[String], turn: usize, stream: &str) -> Option<Vec<Read>> {
    let address = addresses.iter().cycle().nth(turn)?;
    let read = async { Api::connect(address).await.ok()?.read_all(stream).await.ok() };
    tokio::time::timeout(RESPONSE_TIMEOUT, read).await.ok()?
}
