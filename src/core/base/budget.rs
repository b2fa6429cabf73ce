//! Memory budgets. A request reserves its memory as a permit before any data is read or copied, so overload is rejected
//! early and memory use stays bounded.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::base::metric_names as names;

/// Error returned when a request is larger than the entire budget and could never be granted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{asked} bytes exceed the entire budget of {limit} bytes")]
pub struct OverBudget {
    /// Number of bytes requested.
    pub asked: usize,
    /// Size of the budget.
    pub limit: usize,
}

/// A semaphore that counts bytes. Clones share the same budget.
#[derive(Clone)]
pub struct ByteBudget {
    inner: Arc<Inner>,
}

struct Inner {
    name: &'static str,
    limit: usize,
    bytes: Arc<Semaphore>,
    waiting: AtomicUsize,
    used_gauge: metrics::Gauge,
    rejected_counter: metrics::Counter,
}

impl ByteBudget {
    /// Creates a budget of `limit` bytes, capped at `u32::MAX`. Its metrics are labelled with `name`, so install the
    /// metrics recorder first.
    pub fn new(name: &'static str, limit: usize) -> Self {
        let limit = limit.min(u32::MAX as usize);
        metrics::gauge!(names::BASE_BUDGET_LIMIT_BYTES, "budget" => name).set(limit as f64);
        Self {
            inner: Arc::new(Inner {
                name,
                limit,
                bytes: Arc::new(Semaphore::new(limit)),
                waiting: AtomicUsize::new(0),
                used_gauge: metrics::gauge!(names::BASE_BUDGET_USED_BYTES, "budget" => name),
                rejected_counter: metrics::counter!(names::BASE_BUDGET_REFUSALS_TOTAL, "budget" => name),
            }),
        }
    }

    /// Reserves `bytes` without waiting. Returns `None` if too few bytes are free or other callers are already waiting.
    pub fn try_acquire(&self, bytes: usize) -> Option<BytePermit> {
        let permit = u32::try_from(bytes)
            .ok()
            .and_then(|count| Arc::clone(&self.inner.bytes).try_acquire_many_owned(count).ok());
        if permit.is_none() {
            self.inner.rejected_counter.increment(1);
        }
        permit.map(|permit| self.permit(permit))
    }

    /// Waits in FIFO order until `bytes` are free. To avoid deadlock, the caller must not hold another permit from this
    /// budget. This method is cancel safe.
    pub async fn acquire(&self, bytes: usize) -> Result<BytePermit, OverBudget> {
        let over = OverBudget {
            asked: bytes,
            limit: self.inner.limit,
        };
        if bytes > self.inner.limit {
            return Err(over);
        }
        let count = u32::try_from(bytes).map_err(|_| over)?;
        let _waiting = WaiterGuard::new(&self.inner.waiting);
        let permit = Arc::clone(&self.inner.bytes).acquire_many_owned(count).await;
        Ok(self.permit(permit.expect("the semaphore of a budget is never closed")))
    }

    /// Returns the budget's metric label.
    pub fn name(&self) -> &'static str {
        self.inner.name
    }

    /// Returns the size of the budget in bytes.
    pub fn limit(&self) -> usize {
        self.inner.limit
    }

    /// Returns the number of bytes in use.
    pub fn used(&self) -> usize {
        self.inner.limit - self.inner.bytes.available_permits()
    }

    /// Returns the number of free bytes, excluding any that are already assigned to a waiting caller.
    pub fn free(&self) -> usize {
        self.inner.bytes.available_permits()
    }

    /// Returns the number of callers waiting in [`ByteBudget::acquire`].
    pub fn waiting(&self) -> usize {
        self.inner.waiting.load(Ordering::Relaxed)
    }

    fn permit(&self, permit: OwnedSemaphorePermit) -> BytePermit {
        self.inner.used_gauge.increment(permit.num_permits() as f64);
        BytePermit {
            permit,
            budget: Arc::clone(&self.inner),
        }
    }
}

impl fmt::Debug for ByteBudget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ByteBudget")
            .field("name", &self.inner.name)
            .field("used", &self.used())
            .field("limit", &self.inner.limit)
            .finish()
    }
}

/// Guard that counts one caller as waiting for memory, until the guard is dropped.
struct WaiterGuard<'a>(&'a AtomicUsize);

impl<'a> WaiterGuard<'a> {
    fn new(count: &'a AtomicUsize) -> Self {
        count.fetch_add(1, Ordering::Relaxed);
        Self(count)
    }
}

impl Drop for WaiterGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// A memory reservation that is attached to a response's extensions. The memory is released when the response has been
/// sent or dropped.
#[derive(Debug, Clone)]
pub struct ResponsePermit(Arc<BytePermit>);

impl From<BytePermit> for ResponsePermit {
    fn from(permit: BytePermit) -> Self {
        Self(Arc::new(permit))
    }
}

impl ResponsePermit {
    /// Returns the number of bytes reserved.
    pub fn bytes(&self) -> usize {
        self.0.bytes()
    }
}

/// A reservation of bytes from a [`ByteBudget`]. The bytes are released when the permit is dropped.
pub struct BytePermit {
    permit: OwnedSemaphorePermit,
    budget: Arc<Inner>,
}

impl BytePermit {
    /// Returns the number of bytes reserved.
    pub fn bytes(&self) -> usize {
        self.permit.num_permits()
    }

    /// Moves `bytes` into a new permit. Returns `None` if this permit holds fewer than `bytes`.
    pub fn split(&mut self, bytes: usize) -> Option<BytePermit> {
        let permit = self.permit.split(bytes)?;
        Some(BytePermit {
            permit,
            budget: Arc::clone(&self.budget),
        })
    }

    /// Adds the bytes of another permit of the same budget.
    ///
    /// # Panics
    /// Panics if `other` belongs to a different budget.
    pub fn merge(&mut self, mut other: BytePermit) {
        assert!(
            Arc::ptr_eq(&self.budget, &other.budget),
            "permits of two budgets cannot be merged"
        );
        let all = other.permit.num_permits();
        if let Some(taken) = other.permit.split(all) {
            self.permit.merge(taken);
        }
    }

    /// Reduces the reservation to at most `bytes`, and returns the excess to the budget.
    pub fn shrink_to(&mut self, bytes: usize) {
        let spare = self.bytes().saturating_sub(bytes);
        drop(self.split(spare));
    }
}

impl Drop for BytePermit {
    fn drop(&mut self) {
        self.budget.used_gauge.decrement(self.permit.num_permits() as f64);
    }
}

impl fmt::Debug for BytePermit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "BytePermit({} of {:?})", self.bytes(), self.budget.name)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn grants_up_to_the_limit() {
        let budget = ByteBudget::new("test", 100);
        let whole = budget.try_acquire(100).unwrap();
        assert_eq!((budget.used(), whole.bytes()), (100, 100));
        assert!(budget.try_acquire(1).is_none());
        assert!(budget.try_acquire(0).is_some(), "zero bytes are always available");
        drop(whole);
        assert_eq!(budget.used(), 0);
        assert!(budget.try_acquire(101).is_none());
        assert!(budget.try_acquire(usize::MAX).is_none());
        assert!(budget.try_acquire(100).is_some());
    }

    #[test]
    fn splitting_merging_and_shrinking_lose_no_byte() {
        let budget = ByteBudget::new("test", 100);
        let mut first = budget.try_acquire(60).unwrap();
        assert!(first.split(61).is_none());
        let part = first.split(20).unwrap();
        assert_eq!((first.bytes(), part.bytes(), budget.used()), (40, 20, 60));
        drop(first);
        assert_eq!(budget.used(), 20);
        let mut other = budget.try_acquire(10).unwrap();
        other.merge(part);
        assert_eq!((other.bytes(), budget.used()), (30, 30));
        other.shrink_to(5);
        assert_eq!((other.bytes(), budget.used()), (5, 5));
        other.shrink_to(50);
        assert_eq!(other.bytes(), 5);
        drop(other);
        assert_eq!(budget.used(), 0);
    }

    #[test]
    #[should_panic(expected = "two budgets")]
    fn permits_of_two_budgets_do_not_mix() {
        let mut one = ByteBudget::new("one", 10).try_acquire(1).unwrap();
        one.merge(ByteBudget::new("two", 10).try_acquire(1).unwrap());
    }

    #[tokio::test]
    async fn acquire_waits_unless_request_exceeds_limit() {
        let budget = ByteBudget::new("test", 10);
        assert_eq!(
            budget.acquire(11).await.unwrap_err(),
            OverBudget { asked: 11, limit: 10 }
        );
        let held = budget.acquire(8).await.unwrap();
        let waiting = budget.acquire(5);
        tokio::pin!(waiting);
        assert!(futures_util::poll!(&mut waiting).is_pending());
        assert_eq!(
            (budget.waiting(), budget.free()),
            (1, 0),
            "free bytes are assigned to the waiter"
        );
        drop(held);
        assert_eq!(waiting.await.unwrap().bytes(), 5);
        assert_eq!(budget.waiting(), 0);
        assert_eq!(budget.used(), 0);
    }
}
