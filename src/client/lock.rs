//! Distributed locks with leases, stored as keys in a bucket.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, sleep_until, timeout_at};
use tonic::Code;

use super::error::{ClientError, RetryClass, reason};
use super::kv::Bucket;
use crate::message;
use crate::model::micros;
use crate::wire::v1;

/// Number of times per lease period that a failed renewal is retried.
const RETRIES_PER_LEASE: u32 = 20;
/// Maximum wait of one call. It is short, because it counts towards the time for retries.
const WAIT_MAX: Duration = Duration::from_secs(3);
/// Number of renewals per lease period.
const RENEWALS_PER_LEASE: u32 = 5;

/// A distributed lock, held until it is released, dropped or [lost](Lock::lost).
///
/// A background task renews the lease. If the holder crashes or is partitioned, another client acquires the lock once
/// the lease expires. Clocks need not be synchronized, because the server measures the lease. Waiting clients get the
/// lock in the order of their arrival.
///
/// A paused process may resume without noticing that its lease has expired. To guard against this, pass the fencing
/// [token](Lock::token) to the protected resource, and have the resource reject tokens lower than the highest it has
/// seen.
#[derive(Debug)]
pub struct Lock {
    token: u64,
    lease: Duration,
    state: watch::Receiver<LeaseState>,
    release: Option<oneshot::Sender<oneshot::Sender<Result<(), ClientError>>>>,
}

#[derive(Debug)]
enum LeaseState {
    Held,
    /// The lease was not renewed. Holds the error of the last renewal, if that failed with an error.
    Lost(Option<ClientError>),
}

impl Bucket {
    /// Waits until the lock is acquired. Other clients can acquire the lock once it has gone unrenewed for `lease`.
    ///
    /// The lease is raised to 500 ms, and then capped at the bucket's maximum age.
    pub async fn lock(&self, name: &str, lease: Duration) -> Result<Lock, ClientError> {
        self.acquire(name, lease, None).await?.ok_or_else(|| {
            // Unreachable: without a deadline, `acquire` waits indefinitely.
            ClientError::bad_response("lock acquisition ended without a result")
        })
    }

    /// Like [`lock`](Self::lock), but waits at most `wait`. Returns `None` if another client still holds the lock.
    pub async fn try_lock(&self, name: &str, lease: Duration, wait: Duration) -> Result<Option<Lock>, ClientError> {
        self.acquire(name, lease, Some(Instant::now() + wait)).await
    }

    async fn acquire(&self, name: &str, lease: Duration, until: Option<Instant>) -> Result<Option<Lock>, ClientError> {
        let (arrived, request_id) = (Instant::now(), format!("{:032x}", rand::random::<u128>()));
        let left = || {
            until.map_or(WAIT_MAX, |until| {
                until.saturating_duration_since(Instant::now()).min(WAIT_MAX)
            })
        };
        loop {
            let sent = Instant::now();
            let acquired = self.call(|mut service| {
                let mut request = tonic::Request::new(message!(v1::AcquireLockRequest {
                    namespace: self.client.namespace(),
                    bucket: self.name.clone(),
                    key: name.to_owned(),
                    lease_us: micros(self.ttl.map_or(lease, |ttl| lease.min(ttl))).max(1),
                    wait_us: micros(left()),
                    request_id: request_id.clone(),
                    waited_us: micros(arrived.elapsed()),
                }));
                request.set_timeout(self.client.connection.config.call_timeout + left());
                async move { service.acquire_lock(request).await }
            });
            match acquired.await {
                Ok(lock) => {
                    let lease = Duration::from_micros(lock.lease_us);
                    let renewed = Instant::now().min(sent + Duration::from_micros(lock.waited_us));
                    // After a slow response, too little of the lease remains. The repeated request restarts it.
                    if renewed.elapsed() < lease / 2 {
                        return Ok(Some(self.hold(name, lock, renewed)));
                    }
                }
                Err(error) if matches!(&*error.reason, "LOCK_HELD" | "KEY_CONTENDED") => {
                    if left().is_zero() {
                        return Ok(None);
                    }
                }
                Err(error) => return Err(error),
            }
        }
    }

    fn hold(&self, name: &str, lock: v1::AcquireLockResponse, renewed: Instant) -> Lock {
        let (token, lease) = (lock.fencing_token, Duration::from_micros(lock.lease_us));
        let (lose, state) = watch::channel(LeaseState::Held);
        let (release, released) = oneshot::channel();
        let held = LeaseKeeper {
            bucket: self.clone(),
            name: name.to_owned(),
            lock_id: lock.lock_id,
            lease,
            renewed,
        };
        tokio::spawn(held.run(lose, released));
        Lock {
            token,
            lease,
            state,
            release: Some(release),
        }
    }
}

struct LeaseKeeper {
    bucket: Bucket,
    name: String,
    lock_id: String,
    lease: Duration,
    /// When the last successful renewal was started. No other client can acquire the lock until one lease period later.
    renewed: Instant,
}

impl LeaseKeeper {
    async fn run(
        mut self,
        lose: watch::Sender<LeaseState>,
        mut released: oneshot::Receiver<oneshot::Sender<Result<(), ClientError>>>,
    ) {
        let mut next = self.renewed + self.lease / RENEWALS_PER_LEASE;
        let mut last_error = None;
        let error = loop {
            tokio::select! {
                done = &mut released => {
                    let outcome = self.release().await;
                    if let Ok(done) = done {
                        let _ = done.send(outcome);
                    }
                    return;
                }
                () = sleep_until(next) => {}
            }
            let started = Instant::now();
            let deadline = self.renewed + self.lease * 2 / 3;
            match timeout_at(deadline, self.renew()).await {
                Ok(Ok(true)) => {
                    (self.renewed, next) = (started, started + self.lease / RENEWALS_PER_LEASE);
                    last_error = None;
                }
                // Retry, because a leader election may finish in time.
                Ok(Err(error)) if started < deadline && !error.is_access_denied() => {
                    next = started + self.lease / RETRIES_PER_LEASE;
                    last_error = Some(error);
                }
                Ok(Err(error)) => break Some(error),
                Ok(Ok(false)) => break None,
                Err(_) => break last_error,
            }
        };
        lose.send_replace(LeaseState::Lost(error));
    }

    /// Renews the lease. Returns `false` if another client holds the lock.
    async fn renew(&mut self) -> Result<bool, ClientError> {
        let request = message!(v1::RenewLockRequest {
            namespace: self.bucket.client.namespace(),
            bucket: self.bucket.name.clone(),
            key: self.name.clone(),
            lock_id: self.lock_id.clone(),
        });
        let renewed = self.bucket.call(|mut service| {
            let request = self.bucket.client.request(request.clone());
            async move { service.renew_lock(request).await }
        });
        match renewed.await {
            Ok(response) => {
                self.lease = Duration::from_micros(response.lease_us);
                Ok(true)
            }
            Err(error) if error.reason == "LOCK_LOST" => Ok(false),
            Err(error) => Err(error),
        }
    }

    async fn release(&self) -> Result<(), ClientError> {
        let request = message!(v1::ReleaseLockRequest {
            namespace: self.bucket.client.namespace(),
            bucket: self.bucket.name.clone(),
            key: self.name.clone(),
            lock_id: self.lock_id.clone(),
        });
        let attempts = AtomicU32::new(0);
        let released = self.bucket.call(|mut service| {
            attempts.fetch_add(1, Ordering::Relaxed);
            let request = self.bucket.client.request(request.clone());
            async move { service.release_lock(request).await }
        });
        match released.await {
            // An earlier attempt may have released the lock.
            Ok(response) if response.released || attempts.load(Ordering::Relaxed) > 1 => Ok(()),
            Ok(_) => {
                let message = format!("the lock {:?} was lost before it was released", self.name);
                let error = ClientError::local(Code::FailedPrecondition, reason::EXPECTATION_FAILED, message);
                Err(error.with_retry(RetryClass::CannotWork))
            }
            Err(error) => Err(error),
        }
    }
}

impl Lock {
    /// Returns the fencing token, which is higher than the token of every previous holder, even after a restore or a
    /// forced promotion of the bucket. It needs up to 63 bits.
    pub fn token(&self) -> u64 {
        self.token
    }

    /// Returns the lease, which is shorter than requested if the bucket's maximum age is.
    pub fn lease(&self) -> Duration {
        self.lease
    }

    /// Returns whether every renewal so far has succeeded in time.
    pub fn is_held(&self) -> bool {
        matches!(*self.state.borrow(), LeaseState::Held)
    }

    /// Returns the error that made the last renewal fail, such as a revoked key. Returns `None` while the lock is held,
    /// and if it was lost to another client, or to a timeout without an earlier error.
    pub fn renewal_error(&self) -> Option<ClientError> {
        match &*self.state.borrow() {
            LeaseState::Held => None,
            LeaseState::Lost(error) => error.clone(),
        }
    }

    /// Waits until the lock is lost because its lease could not be renewed.
    ///
    /// Stop using the protected resource when this returns. At least one third of the lease remains for that.
    pub async fn lost(&self) {
        let mut state = self.state.clone();
        // The renewal task exits only when the lock is lost or released.
        let _ = state.wait_for(|state| matches!(state, LeaseState::Lost(_))).await;
    }

    /// Releases the lock, so that another client can acquire it immediately.
    pub async fn release(mut self) -> Result<(), ClientError> {
        let (done, outcome) = oneshot::channel();
        let sent = self.release.take().map(|release| release.send(done));
        match (sent, outcome.await) {
            (Some(Ok(())), Ok(outcome)) => outcome,
            // The lock had already been lost.
            _ => Ok(()),
        }
    }
}
