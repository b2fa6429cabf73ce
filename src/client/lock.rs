//! Distributed locks with leases, stored as keys in a bucket.

use std::time::Duration;

use bytes::Bytes;
use mainstem_protocol::kv::Entry;
use mainstem_protocol::kv::format::{LockValue, fencing_token};
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, sleep_until, timeout_at};
use tonic::Code;

use super::error::{ClientError, RetryClass};
use super::kv::Bucket;

/// Number of times per lease period that a waiting client polls the lock.
const POLLS_PER_LEASE: u32 = 20;
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(1);
/// Number of renewals per lease period.
const RENEWALS_PER_LEASE: u32 = 5;

/// A distributed lock, held until it is released, dropped or [lost](Lock::lost).
///
/// A background task renews the lease. If the holder crashes or is partitioned, another client acquires the lock once
/// the lease expires. Clocks need not be synchronized, because a waiting client measures the lease from the moment it
/// observed the last renewal.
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

fn lock_value(lease: Duration) -> Bytes {
    LockValue::encode(lease, rand::random())
}

fn lease_of(entry: &Entry) -> Option<Duration> {
    Some(LockValue::decode(entry.value.as_deref()?)?.lease)
}

impl Bucket {
    /// Waits until the lock is acquired. Other clients can acquire the lock once it has gone unrenewed for `lease`.
    ///
    /// The lease is raised to 500 ms, and then capped at the bucket's maximum age.
    pub async fn lock(&self, name: &str, lease: Duration) -> Result<Lock, ClientError> {
        let lease = self.granted_lease(lease).await?;
        self.acquire(name, lease, None).await?.ok_or_else(|| {
            // Unreachable: without a deadline, `acquire` waits indefinitely.
            ClientError::bad_response("lock acquisition ended without a result")
        })
    }

    /// Like [`lock`](Self::lock), but waits at most `wait`. Returns `None` if another client still holds the lock.
    pub async fn try_lock(&self, name: &str, lease: Duration, wait: Duration) -> Result<Option<Lock>, ClientError> {
        let lease = self.granted_lease(lease).await?;
        self.acquire(name, lease, Some(Instant::now() + wait)).await
    }

    async fn acquire(&self, name: &str, lease: Duration, until: Option<Instant>) -> Result<Option<Lock>, ClientError> {
        let mine = lock_value(lease);
        // The last observed revision, and when it was first observed.
        let mut seen: Option<(u64, Instant)> = None;
        let mut actual = None;
        loop {
            let renewed = Instant::now();
            let entry = self.last_entry_since(name, actual).await?;
            let free_at = match entry.as_ref().map(|entry| (entry, lease_of(entry))) {
                // This client wrote the value in the previous iteration, but the response arrived too late.
                Some((entry, Some(_))) if entry.value.as_ref() == Some(&mine) => None,
                Some((entry, Some(lease))) => {
                    let since = match seen {
                        Some((revision, since)) if revision == entry.revision => since,
                        Some(_) | None => Instant::now(),
                    };
                    seen = Some((entry.revision, since));
                    Some(since + lease)
                }
                Some((entry, None)) if entry.value.is_some() => {
                    let message = format!("key {name:?} holds a value that is not a lock");
                    return Err(ClientError::local(Code::FailedPrecondition, "NOT_A_LOCK", message)
                        .with_retry(RetryClass::CannotWork));
                }
                Some((_, None)) | None => None,
            };
            if free_at.is_none_or(|free_at| free_at <= Instant::now()) {
                let revision = entry.map_or(0, |entry| entry.revision);
                match self.update_with_epoch(name, mine.clone(), revision).await {
                    // Write again: most of the lease has already elapsed, so another client may hold the lock now or
                    // soon.
                    Ok(_) if renewed.elapsed() >= lease * 2 / 3 => continue,
                    // Write again: the ack was lost, and the token depends on its epoch.
                    Ok((_, None)) => continue,
                    Ok((revision, Some(epoch))) => {
                        return Ok(Some(self.hold((name, mine, revision), epoch, lease, renewed)));
                    }
                    Err(error) if error.is_expectation_failed() => {
                        actual = error.actual;
                        continue;
                    }
                    Err(error) => return Err(error),
                }
            }
            let now = Instant::now();
            if until.is_some_and(|until| until <= now) {
                return Ok(None);
            }
            let next = now + (lease / POLLS_PER_LEASE).min(POLL_INTERVAL_MAX);
            sleep_until(until.into_iter().chain(free_at).fold(next, Instant::min)).await;
        }
    }

    fn hold(&self, (name, mine, revision): (&str, Bytes, u64), epoch: u64, lease: Duration, renewed: Instant) -> Lock {
        let (lose, state) = watch::channel(LeaseState::Held);
        let (release, released) = oneshot::channel();
        let held = LeaseKeeper {
            bucket: self.clone(),
            name: name.to_owned(),
            value: mine,
            revision,
            lease,
            renewed,
        };
        tokio::spawn(held.run(lose, released));
        Lock {
            token: fencing_token(epoch, revision),
            lease,
            state,
            release: Some(release),
        }
    }
}

struct LeaseKeeper {
    bucket: Bucket,
    name: String,
    value: Bytes,
    revision: u64,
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
        let error = loop {
            tokio::select! {
                done = &mut released => {
                    let outcome = self.bucket.delete(&self.name, Some(self.revision)).await;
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
                Ok(Ok(true)) => (self.renewed, next) = (started, started + self.lease / RENEWALS_PER_LEASE),
                // Retry, because a leader election may finish in time.
                Ok(Err(error)) if started < deadline && !error.is_access_denied() => {
                    next = started + self.lease / POLLS_PER_LEASE;
                }
                Ok(Err(error)) => break Some(error),
                Ok(Ok(false)) | Err(_) => break None,
            }
        };
        lose.send_replace(LeaseState::Lost(error));
    }

    /// Renews the lease. Returns `false` if another client holds the lock.
    async fn renew(&mut self) -> Result<bool, ClientError> {
        loop {
            match self.bucket.update(&self.name, self.value.clone(), self.revision).await {
                Ok(revision) => {
                    self.revision = revision;
                    return Ok(true);
                }
                Err(error) if error.is_expectation_failed() => {
                    // An earlier renewal may have been stored although its response was lost. Other clients measure the
                    // lease from that renewal, so renew again.
                    let now = self.bucket.last_entry_since(&self.name, error.actual).await?;
                    match now.filter(|now| now.value.as_ref() == Some(&self.value)) {
                        Some(now) => self.revision = now.revision,
                        None => return Ok(false),
                    }
                }
                Err(error) => return Err(error),
            }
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
    /// and if it was lost to a timeout or to another client.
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{KeyFault, MockServer};

    #[test]
    fn lease_is_parsed_from_lock_value() {
        let entry = |value: Option<Bytes>| Entry {
            key: "l".into(),
            value,
            revision: 1,
            time_us: 0,
        };
        let lease = Duration::from_millis(1_500);
        assert_eq!(lease_of(&entry(Some(lock_value(lease)))), Some(lease));
        assert_eq!(lease_of(&entry(Some("EUR".into()))), None);
        assert_eq!(lease_of(&entry(None)), None);
    }
    /// Other clients measure the lease from the write, so another client may already hold the lock when a slow response
    /// arrives.
    #[tokio::test]
    async fn slow_acquisition_is_renewed_before_returning() {
        let server = MockServer::start(1).await;
        server.state.lock().key.response_delay = Duration::from_millis(800);
        let bucket = server.client().bucket("b");
        let lock = bucket.acquire("l", Duration::from_secs(1), None).await;
        let lock = lock.expect("no error").expect("it is free");
        assert_eq!(lock.token(), 2, "it was stored twice");
        assert!(lock.is_held());
    }

    /// A waiting client measures the lease from the last stored renewal.
    #[tokio::test]
    async fn lease_runs_from_renewal_whose_response_was_lost() {
        let server = MockServer::start(1).await;
        let bucket = server.client().bucket("b");
        let lock = bucket.acquire("l", Duration::from_secs(3), None).await;
        let (lock, started) = (lock.expect("no error").expect("it is free"), Instant::now());
        // The first renewal is stored after 0.6 s.
        server.state.lock().key.fault = KeyFault::LoseResponses;
        sleep_until(started + Duration::from_millis(1_750)).await;
        // The client discovers this after 1.9 s. No later renewal is stored.
        server.state.lock().key.fault = KeyFault::DropWrites;
        let lost = timeout_at(started + Duration::from_millis(3_300), lock.lost()).await;
        assert!(lost.is_ok(), "another client may have the lock from 3.6 s on");
    }
}
