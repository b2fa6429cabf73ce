//! Locks on servers without `KeyValueService`. The client reads and writes the lock's key itself.

use std::time::Duration;

use mainstem_protocol::kv::Entry;
use mainstem_protocol::kv::format::{LockValue, fencing_token};
use tokio::time::{Instant, sleep_until};
use tonic::Code;

use super::{LeaseKeeper, Lock, POLLS_PER_LEASE};
use crate::error::{ClientError, RetryClass};
use crate::kv::Bucket;

const POLL_INTERVAL_MAX: Duration = Duration::from_secs(1);

fn lease_of(entry: &Entry) -> Option<Duration> {
    Some(LockValue::decode(entry.value.as_deref()?)?.lease)
}

impl Bucket {
    pub(super) async fn acquire_by_key(
        &self,
        name: &str,
        lease: Duration,
        until: Option<Instant>,
    ) -> Result<Option<Lock>, ClientError> {
        let holder = rand::random();
        let mine = LockValue::encode(lease, holder);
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
                        return Ok(Some(self.hold(
                            (name, holder, revision),
                            fencing_token(epoch, revision),
                            lease,
                            renewed,
                        )));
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
}

impl LeaseKeeper {
    /// Renews the lease. Returns `false` if another client holds the lock.
    pub(super) async fn renew_by_key(&mut self) -> Result<bool, ClientError> {
        let value = LockValue::encode(self.lease, self.holder);
        loop {
            match self.bucket.update(&self.name, value.clone(), self.revision).await {
                Ok(revision) => {
                    self.revision = revision;
                    return Ok(true);
                }
                Err(error) if error.is_expectation_failed() => {
                    // An earlier renewal may have been stored although its response was lost. Other clients measure the
                    // lease from that renewal, so renew again.
                    let now = self.bucket.last_entry_since(&self.name, error.actual).await?;
                    match now.filter(|now| now.value.as_ref() == Some(&value)) {
                        Some(now) => self.revision = now.revision,
                        None => return Ok(false),
                    }
                }
                Err(error) => return Err(error),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use tokio::time::timeout_at;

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
        assert_eq!(lease_of(&entry(Some(LockValue::encode(lease, 7)))), Some(lease));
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
        let lock = bucket.acquire_by_key("l", Duration::from_secs(1), None).await;
        let lock = lock.expect("no error").expect("it is free");
        assert_eq!(lock.token(), 2, "it was stored twice");
        assert!(lock.is_held());
    }

    /// A waiting client measures the lease from the last stored renewal.
    #[tokio::test]
    async fn lease_runs_from_renewal_whose_response_was_lost() {
        let server = MockServer::start(1).await;
        let bucket = server.client().bucket("b");
        let lock = bucket.acquire_by_key("l", Duration::from_secs(3), None).await;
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
