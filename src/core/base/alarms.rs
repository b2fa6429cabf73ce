//! Alarms: named, persistent conditions that need an operator's attention.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use tokio::sync::watch;

use crate::base::clock::Clock;
use crate::base::metric_names as names;

/// The kinds of alarm. Their names are metric labels and part of the API.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum AlarmKind {
    /// The data directory's file system is almost full, so publishes may be rejected.
    DiskLow,
    /// Writes to the disk neither complete nor fail.
    DiskStalled,
    /// The memory for reads is exhausted, so reads wait or are rejected.
    ReadsBlocked,
    /// The wall clock has jumped relative to the monotonic clock. Message expiry is suspended.
    ClockJump,
    /// This node's clock disagrees with the clocks of the other nodes, or could not be compared with them. Message
    /// expiry is suspended.
    ClockOff,
    /// Stored data is corrupt. The corrupt data is not served.
    Damaged,
    /// Some batches cannot be read and have not been repaired yet. All other data is served.
    DamagedMessages,
    /// A write or fsync failed. The contents of the disk are unknown until the node restarts.
    Poisoned,
    /// The node found local data that the catalog does not list, and quarantined it.
    Quarantine,
    /// A task that must run for the lifetime of the process has exited.
    TaskFailed,
    /// Replicas of a group have different contents, and no majority agrees.
    ReplicasDiffer,
    /// The node's certificate has expired, or a renewed one cannot be used.
    Certificate,
    /// The node was permanently removed from its cluster.
    Removed,
    /// The node cannot use the tier, so messages stay local and offloaded ones cannot be read.
    TierUnavailable,
    /// An object in the tier is missing or damaged.
    TierDamaged,
    /// Another copy of this cluster may use the same objects, so none is deleted.
    TierShared,
    /// A repeating schedule skips its deliveries, because its owner may no longer publish them.
    SchedulePaused,
    /// The keys of an issuer cannot be refreshed, so new keys are unknown and withdrawn ones are still accepted.
    IssuerKeysStale,
}

impl AlarmKind {
    /// All alarm kinds.
    pub const ALL: &[AlarmKind] = &[
        AlarmKind::DiskLow,
        AlarmKind::DiskStalled,
        AlarmKind::ReadsBlocked,
        AlarmKind::ClockJump,
        AlarmKind::ClockOff,
        AlarmKind::Damaged,
        AlarmKind::Poisoned,
        AlarmKind::Quarantine,
        AlarmKind::TaskFailed,
        AlarmKind::ReplicasDiffer,
        AlarmKind::Certificate,
        AlarmKind::Removed,
        AlarmKind::DamagedMessages,
        AlarmKind::TierUnavailable,
        AlarmKind::TierDamaged,
        AlarmKind::TierShared,
        AlarmKind::SchedulePaused,
        AlarmKind::IssuerKeysStale,
    ];

    /// Returns the name used in metrics, reports and the API.
    pub fn as_str(self) -> &'static str {
        match self {
            AlarmKind::DiskLow => "disk_low",
            AlarmKind::DiskStalled => "disk_stalled",
            AlarmKind::ReadsBlocked => "reads_blocked",
            AlarmKind::ClockJump => "clock_jump",
            AlarmKind::ClockOff => "clock_off",
            AlarmKind::Damaged => "damaged",
            AlarmKind::DamagedMessages => "damaged_messages",
            AlarmKind::Poisoned => "poisoned",
            AlarmKind::Quarantine => "quarantine",
            AlarmKind::TaskFailed => "task_failed",
            AlarmKind::ReplicasDiffer => "replicas_differ",
            AlarmKind::Certificate => "certificate",
            AlarmKind::Removed => "removed",
            AlarmKind::TierUnavailable => "tier_unavailable",
            AlarmKind::TierDamaged => "tier_damaged",
            AlarmKind::TierShared => "tier_shared",
            AlarmKind::SchedulePaused => "schedule_paused",
            AlarmKind::IssuerKeysStale => "issuer_keys_stale",
        }
    }

    /// Returns whether this alarm makes the node unhealthy. Only a restart or a repair clears a fatal alarm.
    pub fn is_fatal(self) -> bool {
        match self {
            AlarmKind::Damaged | AlarmKind::Poisoned | AlarmKind::TaskFailed => true,
            AlarmKind::DiskLow
            | AlarmKind::DiskStalled
            | AlarmKind::ReadsBlocked
            | AlarmKind::ClockJump
            | AlarmKind::ClockOff
            | AlarmKind::DamagedMessages
            | AlarmKind::Quarantine
            | AlarmKind::ReplicasDiffer
            | AlarmKind::Certificate
            | AlarmKind::TierUnavailable
            | AlarmKind::TierDamaged
            | AlarmKind::TierShared
            | AlarmKind::SchedulePaused
            | AlarmKind::IssuerKeysStale
            | AlarmKind::Removed => false,
        }
    }
}

impl fmt::Display for AlarmKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// An active alarm.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Alarm {
    pub kind: AlarmKind,
    /// The affected resource, such as "group g3" or "log". Empty if the whole node is affected.
    pub subject: String,
    /// Explanation for the operator.
    pub reason: String,
    /// When the alarm was raised, in microseconds since the Unix epoch.
    pub since_us: u64,
}

type Active = BTreeMap<(AlarmKind, String), Alarm>;

/// The alarms of a node. Clones share them.
#[derive(Clone)]
pub struct Alarms {
    inner: Arc<Inner>,
}

struct Inner {
    clock: Clock,
    active: watch::Sender<Arc<Active>>,
}

impl Alarms {
    /// Creates a set with no active alarms.
    pub fn new(clock: Clock) -> Self {
        for &kind in AlarmKind::ALL {
            metrics::gauge!(names::NODE_ALARM_STATE, "alarm" => kind.as_str()).set(0.0);
        }
        Self {
            inner: Arc::new(Inner {
                clock,
                active: watch::Sender::new(Arc::default()),
            }),
        }
    }

    /// Raises a node-wide alarm, or updates its reason.
    pub fn raise(&self, kind: AlarmKind, reason: impl Into<String>) {
        self.raise_for(kind, "", reason);
    }

    /// Raises an alarm for `subject`, or updates its reason. Only the initial raise is logged.
    pub fn raise_for(&self, kind: AlarmKind, subject: &str, reason: impl Into<String>) {
        let reason = reason.into();
        let since_us = self.inner.clock.now_us();
        self.inner.active.send_if_modified(|active| {
            let key = (kind, subject.to_owned());
            match active.get(&key) {
                Some(known) if known.reason == reason => return false,
                Some(_) => {}
                None if kind.is_fatal() => {
                    tracing::error!(alarm = kind.as_str(), subject, reason, "alarm on");
                }
                None => tracing::warn!(alarm = kind.as_str(), subject, reason, "alarm on"),
            }
            let active = Arc::make_mut(active);
            active
                .entry(key)
                .and_modify(|alarm| alarm.reason.clone_from(&reason))
                .or_insert_with(|| Alarm {
                    kind,
                    subject: subject.to_owned(),
                    reason: reason.clone(),
                    since_us,
                });
            metrics::gauge!(names::NODE_ALARM_STATE, "alarm" => kind.as_str()).set(1.0);
            true
        });
    }

    /// Clears a node-wide alarm.
    pub fn clear(&self, kind: AlarmKind) {
        self.clear_for(kind, "");
    }

    /// Clears the alarm for `subject`. Writes a log message if the alarm was active.
    pub fn clear_for(&self, kind: AlarmKind, subject: &str) {
        self.inner.active.send_if_modified(|active| {
            let key = (kind, subject.to_owned());
            if !active.contains_key(&key) {
                return false;
            }
            let active = Arc::make_mut(active);
            active.remove(&key);
            if !active.keys().any(|(other, _)| *other == kind) {
                metrics::gauge!(names::NODE_ALARM_STATE, "alarm" => kind.as_str()).set(0.0);
            }
            tracing::info!(alarm = kind.as_str(), subject, "alarm off");
            true
        });
    }

    /// Returns whether any alarm of this kind is active.
    pub fn is_on(&self, kind: AlarmKind) -> bool {
        self.inner.active.borrow().keys().any(|(other, _)| *other == kind)
    }

    /// Returns the active alarms, sorted by kind and subject.
    pub fn active(&self) -> Vec<Alarm> {
        self.inner.active.borrow().values().cloned().collect()
    }

    /// Returns the distinct names of the active alarms.
    pub fn names(&self) -> Vec<&'static str> {
        let mut names: Vec<_> = self
            .inner
            .active
            .borrow()
            .keys()
            .map(|(kind, _)| kind.as_str())
            .collect();
        names.dedup();
        names
    }

    /// Returns the `Removed` alarm, if active. A removed node keeps running but serves no clients.
    pub fn removed(&self) -> Option<Alarm> {
        let active = self.inner.active.borrow();
        active.values().find(|alarm| alarm.kind == AlarmKind::Removed).cloned()
    }

    /// Returns the first active alarm that makes the node unhealthy.
    pub fn fatal(&self) -> Option<Alarm> {
        self.inner
            .active
            .borrow()
            .values()
            .find(|alarm| alarm.kind.is_fatal())
            .cloned()
    }

    /// Subscribes to changes. Use [`Alarms::active`] to read the new state.
    pub fn watch(&self) -> AlarmWatch {
        AlarmWatch(self.inner.active.subscribe())
    }
}

impl fmt::Debug for Alarms {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.active()).finish()
    }
}

/// A subscription to alarm changes.
pub struct AlarmWatch(watch::Receiver<Arc<Active>>);

impl AlarmWatch {
    /// Waits for a change that this subscription has not seen yet. Returns `false` if the [`Alarms`] were dropped.
    pub async fn changed(&mut self) -> bool {
        self.0.changed().await.is_ok()
    }

    /// Waits until an alarm of one of these kinds is active. Never completes if the [`Alarms`] are dropped first.
    pub async fn any_of(&mut self, kinds: &[AlarmKind]) -> Alarm {
        let of_these = |alarm: &&Alarm| kinds.contains(&alarm.kind);
        let found = self
            .0
            .wait_for(|active| active.values().any(|alarm| of_these(&alarm)))
            .await;
        let alarm = found.ok().and_then(|active| active.values().find(of_these).cloned());
        match alarm {
            Some(alarm) => alarm,
            None => std::future::pending().await,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::clock::ManualClock;
    use std::time::Duration;

    #[tokio::test]
    async fn raised_kept_changed_and_cleared() {
        let manual = ManualClock::new(1_000);
        let alarms = Alarms::new(manual.clock());
        let mut changes = alarms.watch();
        alarms.raise(AlarmKind::DiskLow, "3 MiB left");
        assert!(changes.changed().await);
        manual.advance(Duration::from_secs(1));
        alarms.raise(AlarmKind::DiskLow, "2 MiB left");
        let [alarm] = &alarms.active()[..] else {
            panic!("one alarm")
        };
        assert_eq!(
            (alarm.reason.as_str(), alarm.since_us),
            ("2 MiB left", 1_000),
            "the start time is kept"
        );
        assert_eq!(alarms.fatal(), None);
        assert!(changes.changed().await);
        alarms.raise(AlarmKind::DiskLow, "2 MiB left");
        assert!(
            !changes.0.has_changed().expect("alarms live"),
            "raising an identical alarm is not a change"
        );
        alarms.clear(AlarmKind::DiskLow);
        assert!(!alarms.is_on(AlarmKind::DiskLow));
        assert!(alarms.names().is_empty());
    }

    #[tokio::test]
    async fn same_kind_is_tracked_per_subject() {
        let alarms = Alarms::new(ManualClock::new(1).clock());
        let mut watch = alarms.watch();
        alarms.raise_for(AlarmKind::Damaged, "group g1", "checksum");
        alarms.raise_for(AlarmKind::Damaged, "group g2", "gap");
        alarms.raise(AlarmKind::ClockJump, "a year");
        assert_eq!(
            watch.any_of(&[AlarmKind::Poisoned, AlarmKind::Damaged]).await.subject,
            "group g1"
        );
        assert_eq!(alarms.names(), ["clock_jump", "damaged"]);
        alarms.clear_for(AlarmKind::Damaged, "group g1");
        assert_eq!(alarms.fatal().map(|alarm| alarm.subject), Some("group g2".into()));
        assert!(alarms.is_on(AlarmKind::Damaged));
    }
}
