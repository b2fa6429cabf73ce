//! Locks with leases. The lock's key holds all of its state, so any node can renew or release it.

use std::sync::Arc;
use std::time::Duration;

use mainstem_protocol::kv::format::{self, LockValue};
use mainstem_protocol::message::Message;
use tokio::time::Instant;

use super::lock_queue::{POLL_INTERVAL, Place};
use super::write::{ATTEMPTS_MAX, contended};
use super::{Key, KeyValueHandler};
use crate::base::boxed;
use crate::base::reason;
use crate::model::micros;
use crate::wire::v1::{self, Action, start_position::At};
use crate::{Permission, RequestContext, ServiceError, StreamView, Subjects};

const LEASE_DEFAULT: Duration = Duration::from_secs(15);
const WAIT_MAX: Duration = Duration::from_secs(30);

fn lock_message(key: &Key, lease: Duration, holder: u128) -> Message {
    format::value_message(key.subject(), LockValue::encode(lease, holder), None)
}

fn lock_held(key: &Key, remaining: Duration) -> ServiceError {
    let message = if remaining.is_zero() {
        format!("the lock on {key} is passing to a client that has waited longer")
    } else {
        format!("{key} is locked; unless it is renewed, the lease ends in {remaining:.1?}")
    };
    ServiceError::new(reason::LOCK_HELD, message)
}

fn parse_lock_id(id: &str) -> Result<u128, ServiceError> {
    let message = "lock_id must be the value that AcquireLock returned";
    u128::from_str_radix(id, 16).map_err(|_| ServiceError::new(reason::BAD_REQUEST, message))
}

impl KeyValueHandler {
    #[boxed]
    pub async fn acquire_lock(
        &self,
        context: &RequestContext,
        request: v1::AcquireLockRequest,
    ) -> Result<v1::AcquireLockResponse, ServiceError> {
        let key = Key::new(request.namespace, request.bucket, request.key)?;
        let lease = match request.lease_us {
            0 => LEASE_DEFAULT,
            lease_us => Duration::from_micros(lease_us),
        };
        let holder = if request.request_id.is_empty() {
            rand::random()
        } else {
            key.hash_with(&request.request_id)
        };
        let lock = key.hash_with("") as u64;
        let mut place = Place::new(self.lock_queues.clone(), lock, holder as u64, request.waited_us);
        let wait = Duration::from_micros(request.wait_us).min(WAIT_MAX);
        let result = self
            .acquire_in_turn(context, &key, (lease, holder), wait, &mut place)
            .await;
        // Leave before responding, so that the caller's next request does not queue behind this one.
        place.leave().await;
        result
    }

    async fn acquire_in_turn(
        &self,
        context: &RequestContext,
        key: &Key,
        (requested, holder): (Duration, u128),
        wait: Duration,
        place: &mut Place,
    ) -> Result<v1::AcquireLockResponse, ServiceError> {
        let (received, mut conflicts) = (Instant::now(), 0);
        let left = || wait.saturating_sub(received.elapsed());
        while conflicts < ATTEMPTS_MAX || !left().is_zero() {
            let stream = self.admit_lock(context, key).await?;
            let entry = self.last(context, key).await?.map(|last| last.entry);
            let shard = self.publish.broker.shard_of_subject(&stream, &key.subject())?.place;
            let revision = entry.as_ref().map_or(0, |entry| entry.revision);
            let not_a_lock =
                || ServiceError::new(reason::NOT_A_LOCK, format!("{key} holds a value that is not a lock"));
            let value = entry.as_ref().and_then(|entry| entry.value.as_deref());
            let held = value
                .map(|value| LockValue::decode(value).ok_or_else(not_a_lock))
                .transpose()?;
            // A caller that already has the lock has lost the response to its acquisition.
            if held.is_none_or(|held| held.holder != Some(holder)) {
                let turn = place.poll(&shard, revision, left()).await;
                let remaining = held.zip(entry).map_or(Duration::ZERO, |(held, entry)| {
                    let renewed = self.leases.observe(key, &entry, Duration::from_micros(turn.age_us));
                    held.lease.saturating_sub(renewed.elapsed())
                });
                if !turn.is_first || !remaining.is_zero() {
                    if left().is_zero() {
                        return Err(lock_held(key, remaining));
                    }
                    if turn.is_first {
                        let until = Instant::now() + remaining.min(left()).min(POLL_INTERVAL);
                        self.wait_for_change(context, key, (shard.index, revision), until)
                            .await?;
                    }
                    continue;
                }
            }
            let lease = format::granted_lease(requested, &stream.spec);
            let (waited, message) = (received.elapsed(), lock_message(key, lease, holder));
            if let Some(written) = self.compare_and_set(context, key, message, revision).await? {
                self.leases.forget(key);
                return Ok(v1::AcquireLockResponse {
                    lock_id: format!("{holder:032x}"),
                    fencing_token: format::fencing_token(written.epoch, written.revision),
                    lease_us: micros(lease),
                    waited_us: micros(waited),
                });
            }
            conflicts += 1;
        }
        Err(contended(key))
    }

    #[boxed]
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

    #[boxed]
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
