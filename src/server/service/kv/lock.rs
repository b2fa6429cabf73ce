//! Locks with leases. The lock's key holds all of its state, so any node can renew or release it.

use std::sync::Arc;
use std::time::Duration;

use mainstem_protocol::kv::format::{self, LockValue};
use mainstem_protocol::message::Message;
use tokio::time::Instant;

use super::write::{ATTEMPTS_MAX, contended};
use super::{Key, KeyValueHandler};
use crate::base::reason;
use crate::model::micros;
use crate::wire::v1::{self, Action, start_position::At};
use crate::{Permission, RequestContext, ServiceError, StreamView, Subjects};

const LEASE_DEFAULT: Duration = Duration::from_secs(15);
const WAIT_MAX: Duration = Duration::from_secs(30);

enum LockState {
    Free {
        revision: u64,
    },
    Held {
        shard: u32,
        revision: u64,
        remaining: Duration,
    },
}

fn lock_message(key: &Key, lease: Duration, holder: u128) -> Message {
    format::value_message(key.subject(), LockValue::encode(lease, holder), None)
}

fn parse_lock_id(id: &str) -> Result<u128, ServiceError> {
    let message = "lock_id must be the value that AcquireLock returned";
    u128::from_str_radix(id, 16).map_err(|_| ServiceError::new(reason::BAD_REQUEST, message))
}

impl KeyValueHandler {
    pub async fn acquire_lock(
        &self,
        context: &RequestContext,
        request: v1::AcquireLockRequest,
    ) -> Result<v1::AcquireLockResponse, ServiceError> {
        let received = Instant::now();
        let deadline = received + Duration::from_micros(request.wait_us).min(WAIT_MAX);
        let key = Key::new(request.namespace, request.bucket, request.key)?;
        let requested = match request.lease_us {
            0 => LEASE_DEFAULT,
            lease_us => Duration::from_micros(lease_us),
        };
        let holder = if request.request_id.is_empty() {
            rand::random()
        } else {
            key.hash_with(&request.request_id)
        };
        let mut conflicts = 0;
        while conflicts < ATTEMPTS_MAX || Instant::now() < deadline {
            let lease = format::granted_lease(requested, &self.admit_lock(context, &key).await?.spec);
            match self.lock_state(context, &key, holder).await? {
                LockState::Free { revision } => {
                    let (waited, message) = (received.elapsed(), lock_message(&key, lease, holder));
                    if let Some(written) = self.compare_and_set(context, &key, message, revision).await? {
                        self.leases.forget(&key);
                        let response = v1::AcquireLockResponse {
                            lock_id: format!("{holder:032x}"),
                            fencing_token: format::fencing_token(written.epoch, written.revision),
                            lease_us: micros(lease),
                            waited_us: micros(waited),
                        };
                        return Ok(response);
                    }
                    conflicts += 1;
                }
                LockState::Held {
                    shard,
                    revision,
                    remaining,
                } => {
                    let now = Instant::now();
                    if now >= deadline {
                        let message =
                            format!("{key} is locked; unless it is renewed, the lease ends in {remaining:.1?}");
                        return Err(ServiceError::new(reason::LOCK_HELD, message));
                    }
                    let until = now + remaining.min(deadline - now);
                    self.wait_for_change(context, &key, (shard, revision), until).await?;
                }
            }
        }
        Err(contended(&key))
    }

    pub async fn renew_lock(
        &self,
        context: &RequestContext,
        request: v1::RenewLockRequest,
    ) -> Result<v1::RenewLockResponse, ServiceError> {
        let key = Key::new(request.namespace, request.bucket, request.key)?;
        let renewal = |lease, holder| lock_message(&key, lease, holder);
        let Some(lease) = self.write_as_holder(context, &key, &request.lock_id, renewal).await? else {
            let message = format!("the lock on {key} was released, has expired or has another holder");
            return Err(ServiceError::new(reason::LOCK_LOST, message));
        };
        Ok(v1::RenewLockResponse {
            lease_us: micros(lease),
        })
    }

    pub async fn release_lock(
        &self,
        context: &RequestContext,
        request: v1::ReleaseLockRequest,
    ) -> Result<v1::ReleaseLockResponse, ServiceError> {
        let key = Key::new(request.namespace, request.bucket, request.key)?;
        let marker = |_, _| format::delete_marker(key.subject());
        Ok(v1::ReleaseLockResponse {
            released: self
                .write_as_holder(context, &key, &request.lock_id, marker)
                .await?
                .is_some(),
        })
    }

    /// Checks the caller's grants, and that this cluster writes the bucket. A mirror could report an outdated holder.
    async fn admit_lock(&self, context: &RequestContext, key: &Key) -> Result<Arc<StreamView>, ServiceError> {
        let (bucket, subject, resolver) = (&key.bucket, key.subject(), &self.publish.resolver);
        for action in [Action::Publish, Action::Read] {
            let permission = Permission::on(action, &bucket.namespace, &bucket.stream, Subjects::One(&subject));
            self.publish.admission.ensure_accepting_changes(context, permission)?;
        }
        let mut retries = 0;
        loop {
            let stream = resolver.stream(&bucket.namespace, &bucket.stream).await;
            match stream.and_then(|stream| resolver.check_writes(&stream).map(|()| stream)) {
                Ok(stream) => return Ok(stream),
                Err(error) => resolver.refresh_view_or_fail(key.explain(error), &mut retries).await?,
            }
        }
    }

    /// A lock that `holder` already has counts as free, because the response to its acquisition was lost.
    async fn lock_state(&self, context: &RequestContext, key: &Key, holder: u128) -> Result<LockState, ServiceError> {
        let Some(last) = self.last(context, key).await? else {
            return Ok(LockState::Free { revision: 0 });
        };
        let (shard, revision) = (last.shard, last.entry.revision);
        let Some(value) = &last.entry.value else {
            return Ok(LockState::Free { revision });
        };
        let Some(lock) = LockValue::decode(value) else {
            return Err(ServiceError::new(
                reason::NOT_A_LOCK,
                format!("{key} holds a value that is not a lock"),
            ));
        };
        let remaining = lock
            .lease
            .saturating_sub(self.leases.observe(key, &last.entry).elapsed());
        if remaining.is_zero() || lock.holder == Some(holder) {
            return Ok(LockState::Free { revision });
        }
        Ok(LockState::Held {
            shard,
            revision,
            remaining,
        })
    }

    /// Waits until the key has a later revision, or the deadline passes.
    async fn wait_for_change(
        &self,
        context: &RequestContext,
        key: &Key,
        (shard, revision): (u32, u64),
        deadline: Instant,
    ) -> Result<(), ServiceError> {
        let mut start = At::Sequence(revision + 1);
        loop {
            let request = v1::FetchRequest {
                namespace: key.bucket.namespace.clone(),
                stream: key.bucket.stream.clone(),
                shards: vec![shard],
                start: Some(v1::StartPosition { at: Some(start) }),
                filters: vec![key.subject()],
                max_messages: 1,
                max_bytes: 1,
                wait_us: micros(deadline.saturating_duration_since(Instant::now())),
                ..Default::default()
            };
            let (page, _) = self
                .read
                .fetch(context, request)
                .await
                .map_err(|error| key.explain(error))?;
            if !page.messages.is_empty() || Instant::now() >= deadline {
                return Ok(());
            }
            start = At::Cursor(page.cursor);
        }
    }

    /// Writes the message that `build` returns for the lease and the holder. Returns the lease, or `None` if `lock_id`
    /// does not hold the lock.
    async fn write_as_holder(
        &self,
        context: &RequestContext,
        key: &Key,
        lock_id: &str,
        build: impl Fn(Duration, u128) -> Message,
    ) -> Result<Option<Duration>, ServiceError> {
        let stream = self.admit_lock(context, key).await?;
        let holder = parse_lock_id(lock_id)?;
        for _ in 0..ATTEMPTS_MAX {
            let last = self.last(context, key).await?;
            let held = last.and_then(|last| Some((LockValue::decode(&last.entry.value?)?, last.entry.revision)));
            let Some((lock, revision)) = held.filter(|(lock, _)| lock.holder == Some(holder)) else {
                return Ok(None);
            };
            let lease = format::granted_lease(lock.lease, &stream.spec);
            if self
                .compare_and_set(context, key, build(lease, holder), revision)
                .await?
                .is_some()
            {
                return Ok(Some(lease));
            }
        }
        Err(contended(key))
    }
}
