//! The rule by which a queue keeps its acknowledged messages for the streams that copy it.
//!
//! A *declared* hold belongs to a source that exists. It has the name of its stream only while that stream's writer declares
//! it. An *awaited* hold stands in for a source that a restored queue, a successor or a mirror expects. The awaited holds of a
//! name end together, once that many sources of streams with the name are declared at the same time. The rule depends only on
//! the current holds, so neither the order nor the repetition of declarations matters.
//!
//! A hold belongs to the queue's name. A removed queue receives declarations while it can be undeleted, and the next queue with
//! its name [inherits](inherited) its holds.
//!
//! The copying stream records which of its sources are *unconfirmed*: the queue's cluster is not known to have stored their holds.

use std::collections::{BTreeMap, BTreeSet};

use super::internal::v1::{CopyRole, SourceHold, StreamCopy, StreamRecord};
use super::v1::{StreamSource, StreamSpec};

/// Time for which a new hold cannot end. Two nodes declare concurrently, so a list that predates the source can arrive later.
const AGE_MIN_US: u64 = 10_000_000;
/// Maximum number of awaited holds, and of each cluster's holds. Every log entry of a shard rewrites them.
pub const HOLDS_MAX: usize = 256;

/// The holds that one cluster wants, by ID. The value is the name of the copying stream, or empty if that is a mirror.
pub type Wanted = BTreeMap<u64, String>;

impl SourceHold {
    /// Returns whether the hold stands in for a source that has not been declared.
    pub fn is_awaited(&self) -> bool {
        self.cluster.is_empty()
    }
}

/// Returns the sorted names of the streams that copy the queue, once for each of their sources.
pub fn copied_by(holds: &[SourceHold]) -> Vec<String> {
    let named = holds
        .iter()
        .filter(|hold| !hold.is_awaited() && !hold.destination.is_empty());
    // After a failover, the former writer's hold has the same ID.
    let sources = BTreeSet::from_iter(named.map(|hold| (&hold.destination, hold.id)));
    sources.into_iter().map(|(name, _)| name.clone()).collect()
}

/// Returns the sorted names of the awaited streams, once for each source that they have yet to add.
pub fn awaited_copies(holds: &[SourceHold]) -> Vec<String> {
    let mut missing = awaited_names(holds);
    missing.sort();
    for name in copied_by(holds) {
        if let Ok(at) = missing.binary_search(&name) {
            missing.remove(at);
        }
    }
    missing
}

/// Returns the sources that another copy of the queue must await.
pub fn expected(holds: &[SourceHold]) -> Vec<String> {
    [copied_by(holds), awaited_copies(holds)].concat()
}

/// Returns `holds` with awaited holds for the sources `expected`, instead of the current ones.
pub fn awaiting(holds: &[SourceHold], mut expected: Vec<String>) -> Vec<SourceHold> {
    expected.sort();
    let awaited = (0..).zip(expected).take(HOLDS_MAX).map(|(id, destination)| SourceHold {
        id,
        destination,
        ..SourceHold::default()
    });
    let declared = holds.iter().filter(|hold| !hold.is_awaited()).cloned();
    without_satisfied(declared.chain(awaited).collect())
}

/// Returns the holds after `cluster` has declared the holds `wanted`.
pub fn after_declaration(current: &[SourceHold], cluster: &str, now_us: u64, wanted: &Wanted) -> Vec<SourceHold> {
    let mut holds = current.to_vec();
    holds.retain_mut(|hold| {
        if hold.cluster != cluster {
            return true;
        }
        hold.destination = wanted.get(&hold.id).cloned().unwrap_or_default();
        wanted.contains_key(&hold.id) || hold.placed_us.abs_diff(now_us) < AGE_MIN_US
    });
    for (&id, destination) in wanted.iter().take(HOLDS_MAX) {
        if !holds.iter().any(|hold| hold.id == id && hold.cluster == cluster) {
            holds.push(SourceHold {
                id,
                cluster: cluster.to_owned(),
                placed_us: now_us,
                destination: destination.clone(),
                ..SourceHold::default()
            });
        }
    }
    without_satisfied(holds)
}

/// Returns the holds with which a created or undeleted queue starts. `namesake` has those of the last removed queue with its name.
pub fn inherited(own: &[SourceHold], namesake: &[SourceHold]) -> Vec<SourceHold> {
    let mut holds = own.to_vec();
    for hold in namesake {
        let is_same = |one: &SourceHold| one.id == hold.id && one.cluster == hold.cluster;
        match holds.iter().position(is_same) {
            Some(at) if holds[at].destination.is_empty() => holds[at].destination.clone_from(&hold.destination),
            Some(_) => {}
            None => holds.push(hold.clone()),
        }
    }
    awaiting(&holds, union(awaited_names(own), awaited_names(namesake)))
}

/// Returns the holds of a restored queue that has inherited `current`, and whose backup lists the sources `expected`.
///
/// An inherited hold does not satisfy an awaited one, because its stream may have been removed in order to be restored too.
pub fn restored(current: &[SourceHold], expected: Vec<String>) -> Vec<SourceHold> {
    let mut holds = current.to_vec();
    for hold in &mut holds {
        if expected.contains(&hold.destination) {
            hold.destination.clear();
        }
    }
    awaiting(&holds, union(expected, awaited_names(current)))
}

/// Returns whether the other copies of a queue must await more sources after its holds change from `old` to `new`.
pub fn expects_more(old: &[SourceHold], new: &[SourceHold]) -> bool {
    let old = expected(old);
    old.len() < union(old.clone(), expected(new)).len()
}

fn awaited_names(holds: &[SourceHold]) -> Vec<String> {
    let awaited = holds.iter().filter(|hold| hold.is_awaited());
    awaited.map(|hold| hold.destination.clone()).collect()
}

/// Returns each name as often as it occurs in the list that has more of it.
fn union(mut names: Vec<String>, mut others: Vec<String>) -> Vec<String> {
    for name in &names {
        if let Some(at) = others.iter().position(|other| other == name) {
            others.swap_remove(at);
        }
    }
    names.append(&mut others);
    names
}

fn without_satisfied(mut holds: Vec<SourceHold>) -> Vec<SourceHold> {
    let missing = awaited_copies(&holds);
    holds.retain(|hold| !hold.is_awaited() || missing.contains(&hold.destination));
    holds
}

/// Returns whether one of `sources` has the same hold as `source`.
pub fn includes(sources: &[StreamSource], source: &StreamSource) -> bool {
    let key = (&source.cluster, &source.stream, &source.filter, &source.subject);
    sources
        .iter()
        .any(|one| (&one.cluster, &one.stream, &one.filter, &one.subject) == key)
}

/// Returns the unconfirmed sources of a stream that gets the settings `new`. `old` is its record before an edit, and `None` if
/// the stream is created, restored or undeleted.
///
/// A mirror has none, because a promotion must not depend on a third cluster. The writer's hold has the same ID, and remains
/// while the writer is lost. For the same reason, a source that predates cluster version 7 counts as confirmed.
pub fn unconfirmed(old: Option<&StreamRecord>, new: &StreamSpec, copy: Option<&StreamCopy>) -> Vec<StreamSource> {
    if new.sealed || copy.is_some_and(|copy| copy.role() == CopyRole::Mirror) {
        return Vec::new();
    }
    let mut sources = new.sources.clone();
    if let Some(old) = old
        && let Some(spec) = &old.spec
    {
        sources.retain(|source| !includes(&spec.sources, source) || includes(&old.unconfirmed_sources, source));
    }
    sources
}

#[cfg(test)]
mod tests {
    use super::*;

    const NAME: &str = "archive";

    #[test]
    fn only_a_later_declaration_of_the_same_cluster_ends_a_hold() {
        let (later, wanted) = (7 + AGE_MIN_US, Wanted::from([(1, NAME.to_owned())]));
        let held = after_declaration(&[], "us", 7, &wanted);
        assert_eq!(after_declaration(&held, "us", later, &wanted), held);
        assert_eq!(after_declaration(&held, "us", later - 1, &Wanted::new()).len(), 1);
        assert_eq!(after_declaration(&held, "ap", later, &Wanted::new()), held);
        assert_eq!(after_declaration(&held, "us", later, &Wanted::new()), []);
    }

    #[test]
    fn source_is_unconfirmed_from_its_addition_until_its_confirmation() {
        let jobs_in = |clusters: &[&str]| {
            Vec::from_iter(clusters.iter().map(|&cluster| StreamSource {
                cluster: cluster.to_owned(),
                stream: "jobs".to_owned(),
                ..StreamSource::default()
            }))
        };
        let spec = |clusters: &[&str]| StreamSpec {
            sources: jobs_in(clusters),
            ..StreamSpec::default()
        };
        let old = StreamRecord {
            spec: Some(spec(&["confirmed", "pending"])),
            unconfirmed_sources: jobs_in(&["pending"]),
            ..StreamRecord::default()
        };
        let mirror = StreamCopy {
            role: CopyRole::Mirror.into(),
            ..StreamCopy::default()
        };
        let mut all = spec(&["confirmed", "pending", "added"]);
        assert_eq!(unconfirmed(None, &all, None), all.sources);
        assert_eq!(unconfirmed(Some(&old), &all, None), jobs_in(&["pending", "added"]));
        assert!(unconfirmed(Some(&old), &spec(&["confirmed"]), None).is_empty());
        for old in [None, Some(&old)] {
            assert!(unconfirmed(old, &all, Some(&mirror)).is_empty());
        }
        let restoring = StreamCopy {
            role: CopyRole::Aside.into(),
            restoring: true,
            ..StreamCopy::default()
        };
        assert_eq!(unconfirmed(None, &all, Some(&restoring)), all.sources);
        all.sealed = true;
        assert!(unconfirmed(Some(&old), &all, None).is_empty());
    }

    #[test]
    fn next_queue_with_a_name_starts_with_every_hold() {
        let declared = |cluster: &str, id: u64, name: &str| {
            after_declaration(&[], cluster, 7, &Wanted::from([(id, name.to_owned())]))
        };
        let cases = [
            Vec::new(),
            declared("us", 1, NAME),
            declared("us", 1, ""),
            declared("us", 2, NAME),
            declared("ap", 1, NAME),
            declared("ap", 3, "other"),
            awaiting(&[], vec![NAME.to_owned()]),
            awaiting(&[], vec!["other".to_owned()]),
            awaiting(&declared("us", 1, NAME), vec![NAME.to_owned(); 2]),
        ];
        let keeps = |holds: &[SourceHold], former: &[SourceHold]| {
            former
                .iter()
                .filter(|hold| !hold.is_awaited())
                .all(|hold| holds.iter().any(|one| one.id == hold.id && one.cluster == hold.cluster))
        };
        for namesake in &cases {
            assert_eq!(inherited(&[], namesake), *namesake);
            assert_eq!(inherited(namesake, namesake), *namesake);
            assert_eq!(expects_more(&[], namesake), !expected(namesake).is_empty());
            assert!(!expects_more(namesake, namesake) && !expects_more(namesake, &[]));
            for own in &cases {
                let undeleted = inherited(own, namesake);
                assert!(keeps(&undeleted, own) && keeps(&undeleted, namesake));
                assert!(!expects_more(&undeleted, own), "{own:?} {namesake:?}");
                assert!(!expects_more(&undeleted, namesake), "{own:?} {namesake:?}");

                let holds = restored(namesake, expected(own));
                assert!(keeps(&holds, namesake));
                assert!(!expects_more(&holds, own) && !expects_more(&holds, namesake));
                assert!(expected(own).iter().all(|name| awaited_copies(&holds).contains(name)));
            }
        }
    }

    #[derive(Debug, Clone, Copy)]
    enum Event {
        /// Adds, removes or edits the source with this index. An edit changes its ID.
        Add(usize),
        Remove(usize),
        Edit(usize),
        /// The mirror of the copying stream in a third cluster declares the sources that it last saw, and an orphaned one.
        Mirror,
        Wait,
        /// The queue is replaced by a restore, a successor or a promoted mirror.
        Copy,
    }

    /// A queue that expects two sources of streams with the same name.
    #[derive(Clone)]
    struct World {
        holds: Vec<SourceHold>,
        /// The cluster of each source, and its ID while it exists.
        sources: [(&'static str, Option<u64>); 2],
        /// The number of sources that must exist at the same time before the queue may stop waiting.
        awaited: usize,
        now_us: u64,
        history: Vec<Event>,
    }

    impl World {
        fn declare(&mut self, cluster: &str) {
            let own = self.sources.iter().filter(|source| source.0 == cluster);
            let wanted = own.filter_map(|source| Some((source.1?, NAME.to_owned())));
            self.holds = after_declaration(&self.holds, cluster, self.now_us, &wanted.collect());
        }

        fn existing(&self) -> usize {
            self.sources.iter().filter(|source| source.1.is_some()).count()
        }

        fn apply(&mut self, event: Event) {
            self.history.push(event);
            let new_id = 1_000 + self.history.len() as u64;
            match event {
                Event::Add(at) => _ = self.sources[at].1.get_or_insert(new_id),
                Event::Remove(at) => self.sources[at].1 = None,
                Event::Edit(at) => self.sources[at].1 = self.sources[at].1.and(Some(new_id)),
                Event::Mirror => {
                    let ids = self.sources.iter().filter_map(|source| source.1).chain([999]);
                    let wanted = ids.map(|id| (id, String::new())).collect();
                    self.holds = after_declaration(&self.holds, "ap", self.now_us, &wanted);
                }
                Event::Wait => self.now_us += AGE_MIN_US,
                Event::Copy => {
                    self.awaited = self.awaited.max(self.existing());
                    self.sources = self.sources.map(|(cluster, _)| (cluster, None));
                    self.holds = awaiting(&[], expected(&self.holds));
                }
            }
            self.declare("eu");
            self.declare("us");
            if self.existing() >= self.awaited {
                self.awaited = 0;
            }
        }

        fn check(&self, depth: usize) {
            let is_waiting = self.holds.iter().any(SourceHold::is_awaited);
            assert_eq!(is_waiting, self.awaited > 0, "{:?}", self.history);
            let missing = self.awaited.saturating_sub(self.existing());
            assert_eq!(awaited_copies(&self.holds).len(), missing, "{:?}", self.history);
            for id in self.sources.iter().filter_map(|source| source.1) {
                assert!(self.holds.iter().any(|hold| hold.id == id), "{:?}", self.history);
            }
            let of_sources = [Event::Add, Event::Remove, Event::Edit].map(|event| [event(0), event(1)]);
            let others = [Event::Mirror, Event::Wait, Event::Copy];
            for event in of_sources.into_iter().flatten().chain(others).filter(|_| depth > 0) {
                let mut next = self.clone();
                next.apply(event);
                next.check(depth - 1);
            }
        }
    }

    #[test]
    fn queue_waits_exactly_until_all_expected_sources_exist() {
        for second_cluster in ["eu", "us"] {
            let world = World {
                holds: awaiting(&[], vec![NAME.to_owned(); 2]),
                sources: [("eu", None), (second_cluster, None)],
                awaited: 2,
                now_us: 1,
                history: Vec::new(),
            };
            world.check(5);
        }
    }
}
