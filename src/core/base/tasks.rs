//! Supervised tasks. Every task has a name and belongs to a group that can be cancelled and awaited. Panics are logged
//! and reported.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt;
use std::future::Future;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::AbortHandle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::base::metric_names as names;

/// A task that panicked or exited unexpectedly.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TaskFailure {
    /// The group and task name, such as "broker/ingest".
    pub task: String,
    /// The panic message, or a note that the task exited.
    pub reason: String,
}

/// Error returned when tasks do not finish in time. The tasks have been aborted.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("tasks did not finish in time: {}", names.join(", "))]
pub struct Unfinished {
    /// Names of the unfinished tasks.
    pub names: Vec<String>,
}

/// A group of tasks. Clones refer to the same group, and dropping the last clone cancels it.
#[derive(Clone)]
pub struct Tasks {
    inner: Arc<Inner>,
}

struct Inner {
    name: String,
    token: CancellationToken,
    tracker: TaskTracker,
    live: Arc<Live>,
    /// The first task failure. Shared by a top-level group and all of its descendants.
    failures: watch::Sender<Option<TaskFailure>>,
}

/// The running tasks. Separate from `Inner`, so that a running task does not keep its own group alive.
#[derive(Default)]
struct Live {
    next: AtomicU64,
    tasks: Mutex<BTreeMap<u64, (String, Option<AbortHandle>)>>,
}

/// Whether a task may exit before its group is cancelled.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ExitPolicy {
    MayExit,
    Vital,
}

impl Tasks {
    /// Creates a top-level group.
    pub fn new(name: impl Into<String>) -> Self {
        Self::with(name.into(), CancellationToken::new(), watch::Sender::new(None))
    }

    /// Creates a child group. Cancelling this group also cancels the child, and the child's failures are reported to
    /// this group. The caller must still wait for the child's tasks separately.
    pub fn child(&self, name: &str) -> Self {
        let name = format!("{}/{name}", self.inner.name);
        Self::with(name, self.inner.token.child_token(), self.inner.failures.clone())
    }

    fn with(name: String, token: CancellationToken, failures: watch::Sender<Option<TaskFailure>>) -> Self {
        let inner = Inner {
            name,
            token,
            tracker: TaskTracker::new(),
            live: Arc::default(),
            failures,
        };
        Self { inner: Arc::new(inner) }
    }

    /// Spawns a task that may exit at any time. A panic is logged and reported.
    pub fn spawn<F>(&self, name: impl Into<Cow<'static, str>>, task: F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        self.start(name.into(), ExitPolicy::MayExit, Box::pin(task));
    }

    /// Like [`spawn`](Self::spawn), but drops the task when the group is cancelled.
    pub fn spawn_cancellable(&self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        self.start_cancellable(name, Box::pin(task));
    }

    fn start_cancellable(&self, name: &'static str, task: BoxFuture<'static, ()>) {
        let task = self.token().run_until_cancelled_owned(task);
        self.spawn(name, async move { task.await.unwrap_or_default() });
    }

    /// Spawns a task that must run until the group is cancelled. An earlier exit is reported as a failure.
    pub fn spawn_vital<F>(&self, name: impl Into<Cow<'static, str>>, task: F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        self.start(name.into(), ExitPolicy::Vital, Box::pin(task));
    }

    /// Takes a boxed future, so that Tokio's code for a task is compiled only once.
    fn start(&self, name: Cow<'static, str>, policy: ExitPolicy, task: BoxFuture<'static, ()>) {
        let inner = &*self.inner;
        let entry = Entry::new(&inner.live, format!("{}/{name}", inner.name));
        let (id, token, failures) = (entry.id, inner.token.clone(), inner.failures.clone());
        let handle = inner.tracker.spawn(async move {
            let reason = match AssertUnwindSafe(task).catch_unwind().await {
                Ok(()) if policy == ExitPolicy::Vital && !token.is_cancelled() => {
                    Some("exited unexpectedly".to_owned())
                }
                Ok(()) => None,
                Err(panic) => Some(format!("panicked: {}", panic_text(&*panic))),
            };
            if let Some(reason) = reason {
                report(&failures, &entry.name, reason);
            }
            drop(entry);
        });
        if let Some((_, abort)) = inner.live.tasks.lock().get_mut(&id) {
            *abort = Some(handle.abort_handle());
        }
    }

    /// Returns the group's cancellation token. Long-running tasks must select on it.
    pub fn token(&self) -> CancellationToken {
        self.inner.token.clone()
    }

    /// Cancels the tasks without waiting for them.
    pub fn cancel(&self) {
        self.inner.token.cancel();
    }

    /// Whether the group was cancelled.
    pub fn is_cancelled(&self) -> bool {
        self.inner.token.is_cancelled()
    }

    /// Cancels the tasks and waits for them. Tasks that are still running after `timeout` are aborted and named in the
    /// error.
    pub async fn drain(&self, timeout: Duration) -> Result<(), Unfinished> {
        self.cancel();
        self.finish(timeout).await
    }

    /// Waits for the tasks without cancelling them. Tasks that are still running after `timeout` are aborted and named
    /// in the error.
    pub async fn finish(&self, timeout: Duration) -> Result<(), Unfinished> {
        let inner = &*self.inner;
        inner.tracker.close();
        if tokio::time::timeout(timeout, inner.tracker.wait()).await.is_ok() {
            return Ok(());
        }
        let names: Vec<String> = {
            let live = inner.live.tasks.lock();
            for abort in live.values().filter_map(|(_, abort)| abort.as_ref()) {
                abort.abort();
            }
            live.values().map(|(name, _)| name.clone()).collect()
        };
        if names.is_empty() {
            return Ok(());
        }
        tracing::warn!(group = inner.name, tasks = ?names, "tasks did not finish in time and were aborted");
        Err(Unfinished { names })
    }

    /// Returns the names of the running tasks, oldest first.
    pub fn names(&self) -> Vec<String> {
        self.inner
            .live
            .tasks
            .lock()
            .values()
            .map(|(name, _)| name.clone())
            .collect()
    }

    /// Subscribes to the first task failure in the top-level group or any of its descendants.
    pub fn failures(&self) -> watch::Receiver<Option<TaskFailure>> {
        self.inner.failures.subscribe()
    }

    /// Waits for the first task failure in the top-level group or any of its descendants.
    pub async fn failed(&self) -> TaskFailure {
        let mut failures = self.failures();
        let failure = failures
            .wait_for(Option::is_some)
            .await
            .ok()
            .and_then(|failure| failure.clone());
        match failure {
            Some(failure) => failure,
            None => std::future::pending().await,
        }
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.token.cancel();
        self.tracker.close();
    }
}

impl fmt::Debug for Tasks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tasks")
            .field("name", &self.inner.name)
            .field("live", &self.names())
            .finish()
    }
}

/// Registers a running task. Dropping the entry unregisters the task, which also covers aborted tasks.
struct Entry {
    id: u64,
    name: String,
    live: Arc<Live>,
}

impl Entry {
    fn new(live: &Arc<Live>, name: String) -> Self {
        let id = live.next.fetch_add(1, Ordering::Relaxed);
        live.tasks.lock().insert(id, (name.clone(), None));
        Self {
            id,
            name,
            live: Arc::clone(live),
        }
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        self.live.tasks.lock().remove(&self.id);
    }
}

fn report(failures: &watch::Sender<Option<TaskFailure>>, task: &str, reason: String) {
    tracing::error!(task, reason, "task failed");
    metrics::counter!(names::BASE_TASK_FAILURES_TOTAL).increment(1);
    failures.send_if_modified(|first| {
        let is_first = first.is_none();
        if is_first {
            *first = Some(TaskFailure {
                task: task.to_owned(),
                reason,
            });
        }
        is_first
    });
}

fn panic_text(panic: &(dyn std::any::Any + Send)) -> &str {
    panic
        .downcast_ref::<&str>()
        .copied()
        .or_else(|| panic.downcast_ref::<String>().map(String::as_str))
        .unwrap_or("(no message)")
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use tokio::sync::oneshot;

    #[tokio::test]
    async fn panic_is_reported_to_root_group() {
        let root = Tasks::new("node");
        let child = root.child("broker");
        let (done_tx, done_rx) = oneshot::channel();
        child.spawn("bad", async { panic!("a bug: {}", 7) });
        let failure = root.failed().await;
        assert_eq!(
            failure,
            TaskFailure {
                task: "node/broker/bad".into(),
                reason: "panicked: a bug: 7".into()
            }
        );
        child.spawn("good", async move { done_tx.send(()).unwrap() });
        done_rx.await.unwrap();
        root.drain(Duration::from_secs(5)).await.unwrap();
    }

    #[tokio::test]
    async fn vital_task_must_not_exit_early() {
        let tasks = Tasks::new("node");
        let token = tasks.token();
        tasks.spawn_vital("obedient", async move { token.cancelled().await });
        tasks.drain(Duration::from_secs(5)).await.unwrap();
        assert_eq!(*tasks.failures().borrow(), None);

        let tasks = Tasks::new("node");
        tasks.spawn("errand", async {});
        tasks.spawn_vital("quitter", async {});
        let failure = tasks.failed().await;
        assert_eq!(
            (failure.task.as_str(), failure.reason.as_str()),
            ("node/quitter", "exited unexpectedly")
        );
    }

    #[tokio::test]
    async fn drain_aborts_and_names_stuck_tasks() {
        struct EndSignal(Option<oneshot::Sender<()>>);
        impl Drop for EndSignal {
            fn drop(&mut self) {
                let _ = self.0.take().unwrap().send(());
            }
        }
        let tasks = Tasks::new("node");
        let (tx, rx) = oneshot::channel();
        let signal = EndSignal(Some(tx));
        tasks.spawn("stubborn", async move {
            let _signal = signal;
            std::future::pending::<()>().await;
        });
        let token = tasks.token();
        tasks.spawn("good", async move { token.cancelled().await });
        let unfinished = tasks.drain(Duration::from_millis(50)).await.unwrap_err();
        assert_eq!(unfinished.names, ["node/stubborn"]);
        rx.await.unwrap();
        tasks.finish(Duration::from_secs(1)).await.unwrap();
        assert!(tasks.names().is_empty());
    }

    #[tokio::test]
    async fn dropping_group_cancels_tasks() {
        let tasks = Tasks::new("node");
        let (tx, rx) = oneshot::channel();
        let token = tasks.token();
        tasks.spawn("task", async move {
            token.cancelled().await;
            tx.send(()).unwrap();
        });
        drop(tasks);
        rx.await.unwrap();
    }

    #[tokio::test]
    async fn cancellation_propagates_only_to_children() {
        let root = Tasks::new("node");
        let one = root.child("one");
        let two = root.child("two");
        one.drain(Duration::from_secs(1)).await.unwrap();
        assert!(!two.is_cancelled() && !root.is_cancelled());
        root.cancel();
        assert!(two.is_cancelled());
    }
}
