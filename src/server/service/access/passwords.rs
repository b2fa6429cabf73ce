//! Verifies passwords with bounded CPU time. See "Passwords" in `docs/internals/design.md`.
//!
//! Hashing uses at most a quarter of the cores, or one. A login that waits too long is disconnected, so that its client
//! retries. Failures never disable a user.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, Hash, RandomState};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use sha2::{Digest as _, Sha256};
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

use crate::base::blocking::run_blocking;
use crate::model::access::password::PASSWORD_BYTES_MAX;

const QUEUES: u64 = 256;
const QUEUE_LENGTH_MAX: usize = 256;
const VERIFY_TIMEOUT: Duration = Duration::from_secs(5);
/// Limits the rate of guesses that are rejected without hashing.
const FAILURE_DELAY: Duration = Duration::from_millis(5);
const CACHED_MAX: usize = 65_536;

/// A fixed number of FIFO queues, which admit one login at a time for each key.
struct Queues {
    hasher: RandomState,
    /// The capacity of each queue, and its head.
    queues: Vec<(Semaphore, Semaphore)>,
}

impl Queues {
    fn new() -> Self {
        let queue = |_| (Semaphore::new(QUEUE_LENGTH_MAX), Semaphore::new(1));
        Self {
            hasher: RandomState::new(),
            queues: (0..QUEUES).map(queue).collect(),
        }
    }

    /// Returns `None` if the key's queue is full.
    async fn enter(&self, key: impl Hash) -> Option<[tokio::sync::SemaphorePermit<'_>; 2]> {
        let (capacity, head) = &self.queues[(self.hasher.hash_one(key) % QUEUES) as usize];
        let place = capacity.try_acquire().ok()?;
        Some([place, head.acquire().await.ok()?])
    }
}

/// The result of the last bcrypt computation for a hash.
struct Attempt {
    digest: [u8; 32],
    is_correct: bool,
}

pub(super) struct PasswordVerifier {
    salt: [u8; 32],
    cache: Arc<Mutex<HashMap<Bytes, Attempt>>>,
    by_login: Queues,
    by_address: Queues,
    by_hash: Queues,
    threads: Arc<Semaphore>,
}

impl PasswordVerifier {
    pub fn new() -> Self {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        Self {
            salt: rand::random(),
            cache: Arc::default(),
            by_login: Queues::new(),
            by_address: Queues::new(),
            by_hash: Queues::new(),
            threads: Arc::new(Semaphore::new((cores / 4).max(1))),
        }
    }

    /// Returns whether a password matches a bcrypt hash, or `None` if too many logins are waiting.
    pub async fn verify(&self, password: &str, hash: &Bytes, peer: IpAddr) -> Option<bool> {
        // The cache assumes that only one password matches. bcrypt truncates its input, and repeats it after a NUL.
        let password = &password.as_bytes()[..password.len().min(PASSWORD_BYTES_MAX)];
        if password.contains(&0) {
            return Some(false);
        }
        let digest = Sha256::new().chain_update(self.salt).chain_update(hash);
        let digest: [u8; 32] = digest.chain_update(password).finalize().into();
        let verify = async {
            let _login = self.by_login.enter((peer, hash)).await?;
            let is_correct = match self.cached(hash, digest) {
                Some(is_correct) => is_correct,
                None => self.compute(password.to_vec(), hash, digest, peer).await?,
            };
            if !is_correct {
                sleep(FAILURE_DELAY).await;
            }
            Some(is_correct)
        };
        timeout(VERIFY_TIMEOUT, verify).await.ok()?
    }

    fn cached(&self, hash: &Bytes, digest: [u8; 32]) -> Option<bool> {
        let cache = self.cache.lock();
        let last = cache.get(hash)?;
        if last.digest == digest {
            Some(last.is_correct)
        } else {
            last.is_correct.then_some(false)
        }
    }

    async fn compute(&self, password: Vec<u8>, hash: &Bytes, digest: [u8; 32], peer: IpAddr) -> Option<bool> {
        let _address = self.by_address.enter(peer).await?;
        let _hash = self.by_hash.enter(hash).await?;
        if let Some(is_correct) = self.cached(hash, digest) {
            return Some(is_correct);
        }
        let thread = self.threads.clone().acquire_owned().await.ok()?;
        let (cache, hash) = (self.cache.clone(), Bytes::copy_from_slice(hash));
        // The closure keeps its permit and stores its result even if the login times out.
        let work = move || {
            let is_correct = bcrypt::verify(password, &String::from_utf8_lossy(&hash)).unwrap_or(false);
            let mut cache = cache.lock();
            if cache.len() >= CACHED_MAX {
                cache.clear();
            }
            cache.insert(hash, Attempt { digest, is_correct });
            drop(thread);
            is_correct
        };
        run_blocking(work).await.ok()
    }
}
