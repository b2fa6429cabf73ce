//! A light load for tests of several regions, and a reader that watches a mirror meanwhile. Both go round their addresses
//! when one fails, so these must stay over restarts.

use std::sync::Arc;
use std::time::Duration;

use mainstem_client::wire::v1;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use super::api::{Api, Read};
use super::copies::MirrorHistory;
use super::load::{Manner, Producer, Shape, Unary};
use super::{History, TIMEOUT};

/// A node that says nothing for so long is left for the next one.
const SILENCE: Duration = Duration::from_secs(10);
const MANNER: Manner = Manner {
    window: 4,
    pace: Duration::from_millis(60),
    timeout: SILENCE,
    cluster: true,
};
const SHAPE: Shape = Shape {
    records_max: 4,
    payload_max: 200,
};
/// Before a publisher tries the next address.
const PAUSE: Duration = Duration::from_millis(100);
const READ_EVERY: Duration = Duration::from_millis(500);

/// Waits; false when it is time to end.
async fn goes_on(stop: &CancellationToken, after: Duration) -> bool {
    stop.run_until_cancelled(tokio::time::sleep(after)).await.is_some()
}

/// A producer that resumes under its number, and a publisher with message ids. Both send again what has no answer.
pub struct Writers {
    stop: CancellationToken,
    tasks: [JoinHandle<()>; 2],
}

impl Writers {
    pub fn start(history: &Arc<History>, addresses: &[String], stream: &v1::Stream, seed: u64) -> Self {
        let stop = CancellationToken::new();
        let mut producer = Producer::new(history.clone(), stream, seed, true, SHAPE);
        producer.manner = MANNER;
        let (all, stopped) = (addresses.to_vec(), stop.clone());
        let sessions = tokio::spawn(async move {
            for address in all.iter().cycle() {
                let _ = producer.run(address, stopped.clone()).await;
                if !goes_on(&stopped, PAUSE).await {
                    return producer.give_up();
                }
            }
        });
        let mut unary = Unary::new(history.clone(), stream, !seed, SHAPE);
        unary.manner = MANNER;
        let (all, stopped) = (addresses.to_vec(), stop.clone());
        let calls = tokio::spawn(async move {
            for address in all.iter().cycle() {
                let _ = unary.run(address, stopped.clone()).await;
                if !goes_on(&stopped, PAUSE).await {
                    return unary.give_up();
                }
            }
        });
        Self {
            stop,
            tasks: [sessions, calls],
        }
    }

    /// Takes the answers that are due, and ends.
    pub async fn stop(self) {
        self.stop.cancel();
        for task in self.tasks {
            let ended = tokio::time::timeout(TIMEOUT, task).await;
            ended.expect("a publisher does not end").expect("a publisher panicked");
        }
    }
}

/// Reads a mirror again and again, and each time its origin after it.
pub struct Watcher {
    stop: CancellationToken,
    task: JoinHandle<MirrorHistory>,
}

impl Watcher {
    /// `origin` is empty where the two change places.
    pub fn start(stream: &str, mirror: &[String], origin: &[String]) -> Self {
        let stop = CancellationToken::new();
        let (stream, mirror, origin, stopped) = (stream.to_owned(), mirror.to_vec(), origin.to_vec(), stop.clone());
        let task = tokio::spawn(async move {
            let mut history = MirrorHistory::default();
            let watch = async {
                for turn in 0.. {
                    if let Some(read) = read_at(&mirror, turn, &stream).await {
                        history.saw(read);
                    }
                    if let Some(read) = read_at(&origin, turn, &stream).await {
                        history.saw_origin(&read);
                    }
                    tokio::time::sleep(READ_EVERY).await;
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

/// A whole stream, if the node whose turn it is gives it.
async fn read_at(addresses: &[String], turn: usize, stream: &str) -> Option<Vec<Read>> {
    let address = addresses.iter().cycle().nth(turn)?;
    let read = async { Api::connect(address).await.ok()?.read_all(stream).await.ok() };
    tokio::time::timeout(SILENCE, read).await.ok()?
}
