//! The dimensions of the test, and schedules that cover every pair of choices.

use rand::SeedableRng as _;
use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;

/// Defines an enum for each dimension, and [`Case`] with a field for each.
macro_rules! dimensions {
    ($($field:ident: $dimension:ident { $($choice:ident = $name:literal,)+ })+) => {
        $(
            #[derive(Debug, Clone, Copy, PartialEq, Eq)]
            pub enum $dimension { $($choice,)+ }
        )+

        /// One choice from each dimension.
        #[derive(Debug, Clone, Copy)]
        pub struct Case { $(pub $field: $dimension,)+ }

        /// The names of all choices, which must be unique across dimensions.
        const NAMES: &[&str] = &[$($($name,)+)+];

        impl Case {
            fn all() -> Vec<Case> {
                let mut cases = vec![Case { $($field: [$($dimension::$choice,)+][0],)+ }];
                $(
                    let vary = |case: Case| [$(Case { $field: $dimension::$choice, ..case },)+];
                    cases = cases.into_iter().flat_map(vary).collect();
                )+
                cases
            }

            fn names(self) -> Vec<&'static str> {
                vec![$(match self.$field { $($dimension::$choice => $name,)+ },)+]
            }
        }
    };
}

dimensions! {
    kind: Kind {
        Limits = "limits",
        WorkQueue = "work-queue",
        Interest = "interest",
        Bucket = "bucket",
        Ttl = "ttl",
        Counters = "counters",
    }
    shards: Shards {
        One = "one-shard",
        Several = "sharded",
    }
    fill: Fill {
        Unlimited = "unlimited",
        NearlyFull = "nearly-full",
    }
    protocol: Protocol {
        Session = "session",
        Unary = "unary",
        Nats = "nats",
        Http = "http",
        Stubs = "stubs",
        Kafka = "kafka",
    }
    security: Security {
        Open = "open",
        ClosedTls = "closed-tls",
    }
    entry: Entry {
        Standalone = "standalone",
        Leader = "leader",
        Follower = "follower",
        NoReplica = "no-replica",
        OtherRegion = "other-region",
    }
    link: Link {
        Separate = "separate",
        SharedNames = "shared-names",
        Protected = "protected",
    }
    durability: Durability {
        Quorum = "quorum",
        Mirrored = "mirrored",
    }
    feature: Feature {
        Plain = "plain",
        LongSubjects = "long-subjects",
        Edits = "edits",
        AtomicBatches = "atomic-batches",
        Advisories = "advisories",
        Password = "password",
        Tiered = "tiered",
    }
    event: Event {
        Restore = "restore",
        Purge = "purge",
        Recreation = "recreation",
        Reset = "reset",
        Revocation = "revocation",
        Promotion = "promotion",
        ForcedPromotion = "forced-promotion",
        Failover = "failover",
        RegionLoss = "region-loss",
        FrozenNode = "frozen-node",
        HungDisk = "hung-disk",
        DamagedDisk = "damaged-disk",
        DamagedTable = "damaged-table",
        FullDisk = "full-disk",
    }
}

impl Case {
    fn is_supported(&self) -> bool {
        let no_link = self.link != Link::Separate && !self.has_two_regions();
        let no_policy = self.link != Link::Protected
            && (self.is_mirrored() || matches!(self.event, Event::Failover | Event::RegionLoss));
        let no_quorum = self.entry == Entry::Standalone && matches!(self.event, Event::FrozenNode | Event::HungDisk);
        let no_login =
            self.feature == Feature::Password && (self.protocol != Protocol::Nats || self.security == Security::Open);
        // The batches do not expire, so they would fill the stream.
        let no_space =
            self.feature == Feature::AtomicBatches && self.kind == Kind::Ttl && self.fill == Fill::NearlyFull;
        // The events that damage a disk look for the payload of a message.
        let no_tier = self.feature == Feature::Tiered
            && (self.kind == Kind::Counters || matches!(self.event, Event::DamagedDisk | Event::DamagedTable));
        // Kafka's requests stay in their region, and explicit shards exclude a limit per subject.
        let no_topic = self.protocol == Protocol::Kafka
            && (self.entry == Entry::OtherRegion
                || (self.shards == Shards::Several && self.kind.keeps_one_per_subject()));
        !no_topic && !no_tier && !no_link && !no_policy && !no_quorum && !no_login && !no_space
    }

    pub fn is_mirrored(self) -> bool {
        self.durability == Durability::Mirrored
    }

    pub fn has_two_regions(self) -> bool {
        self.is_mirrored() || self.entry == Entry::OtherRegion || self.changes_writer()
    }

    pub fn changes_writer(self) -> bool {
        matches!(
            self.event,
            Event::Promotion | Event::ForcedPromotion | Event::Failover | Event::RegionLoss
        )
    }

    pub fn stream(self) -> &'static str {
        if self.kind == Kind::Bucket { "KV_s" } else { "s" }
    }

    pub fn subject_prefix(self) -> &'static str {
        if self.kind == Kind::Bucket { "$KV.s" } else { "s" }
    }

    /// Long subjects alternate with short ones, and differ only in their last bytes.
    pub fn subject(self, key: usize) -> String {
        let is_long = self.feature == Feature::LongSubjects && key.is_multiple_of(2);
        let width = if is_long { 1024 } else { 0 };
        format!("{}.{key:0width$}", self.subject_prefix())
    }

    pub fn shard_count(self) -> usize {
        if self.shards == Shards::One { 1 } else { 3 }
    }
}

impl std::fmt::Display for Case {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.names().join(","))
    }
}

impl Kind {
    pub fn deletes_on_ack(self) -> bool {
        matches!(self, Kind::WorkQueue | Kind::Interest)
    }

    pub fn keeps_one_per_subject(self) -> bool {
        matches!(self, Kind::Bucket | Kind::Counters)
    }
}

fn index_of(name: &str) -> usize {
    let index = NAMES.iter().position(|known| *known == name);
    index.unwrap_or_else(|| panic!("unknown choice {name:?}; the choices are {NAMES:?}"))
}

/// Returns cases that have all the comma-separated choices in `required`, and that cover every supported pair of the
/// other choices.
pub fn schedule(required: &str, seed: u64) -> Vec<Case> {
    let required: Vec<usize> = required.split_terminator(',').map(index_of).collect();
    let mut candidates = Vec::new();
    for case in Case::all().into_iter().filter(Case::is_supported) {
        let choices: Vec<usize> = case.names().into_iter().map(index_of).collect();
        if required.iter().all(|choice| choices.contains(choice)) {
            let mut pairs = Vec::new();
            for (at, first) in choices.iter().enumerate() {
                pairs.extend(choices[..at].iter().map(|second| first * NAMES.len() + second));
            }
            candidates.push((case, pairs));
        }
    }
    assert!(!candidates.is_empty(), "no supported case has all of these choices");
    candidates.shuffle(&mut StdRng::seed_from_u64(seed));

    // A greedy set cover. The last pass takes every case that still has an uncovered pair.
    let mut covered = vec![false; NAMES.len() * NAMES.len()];
    let mut cases = Vec::new();
    for gain in (1..=candidates[0].1.len()).rev() {
        for (case, pairs) in &candidates {
            if pairs.iter().filter(|pair| !covered[**pair]).count() >= gain {
                pairs.iter().for_each(|pair| covered[*pair] = true);
                cases.push(*case);
            }
        }
    }
    cases
}
