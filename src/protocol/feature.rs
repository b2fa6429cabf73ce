//! The rules that differ between the cluster versions at which a node serves.
//!
//! Cluster version N allows Raft log entries of feature level N, so one number describes both. They differ in who holds
//! it: the catalog and the code that proposes commands check the version that is active now, but a shard checks the
//! level of the entry that it is applying, which can be older.
//!
//! Never change the version of a released feature, because replicas would apply existing log entries differently.

/// Defines [`Feature`] from rows of `Name = version, "description";`.
macro_rules! features {
    ($($name:ident = $version:literal, $description:literal;)+) => {
        /// A rule that applies from a cluster version, and to log entries from the feature level of the same number.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        #[non_exhaustive]
        pub enum Feature {
            $(#[doc = $description] $name,)+
        }

        impl Feature {
            /// All features, in the order of their versions.
            pub const ALL: &[Self] = &[$(Self::$name),+];

            /// Returns the first cluster version, and feature level, that has the feature.
            pub const fn version(self) -> u32 {
                match self {
                    $(Self::$name => $version,)+
                }
            }

            /// Returns the feature's line in the manual.
            pub const fn description(self) -> &'static str {
                match self {
                    $(Self::$name => $description,)+
                }
            }
        }
    };
}

impl Feature {
    /// The newest cluster version that this binary supports. The first feature of a later version raises it.
    pub const NEWEST_VERSION: u32 = Self::ALL[Self::ALL.len() - 1].version();

    /// Returns whether the feature applies at a cluster version or feature level.
    pub const fn is_active(self, level: u32) -> bool {
        level >= self.version()
    }
}

features! {
    AutomaticReplicas = 7, "A stream without a replica count has three replicas, or one per node, and gains them as nodes join.";
    RejectingQueues = 7, "A full work queue or interest stream rejects new messages.";
    SubjectIds = 7, "A message ID is unique within its subject, except for NATS clients.";
    LastingSchedules = 7, "Neither the age limit nor an ordinary publish ends a schedule.";
    OffloadedTombstones = 7, "Tombstones that an earlier release has offloaded expire.";
    Declarations = 7, "`ensure_` calls apply a changed declaration, and keep an operator's edits otherwise.";
    OrderedConsumers = 7, "An exclusive consumer keeps its order after a failure, and a backoff never shortens the ack wait.";
    Owners = 7, "A source, `republish` or repeating schedule pauses when its owner loses the right that it needs.";
    WithdrawnCredentials = 7, "A restore omits the credentials of removed users.";
    SourceRetention = 7, "Acks delete no message that a source has yet to copy.";
    ConsumerSets = 7, "A recovery leaves a stream with a set of consumers that it really had.";
    RisingTokens = 7, "Fencing tokens continue from the time after every forced promotion and every rescue of the catalog.";
    PromotionGap = 7, "A forced promotion reuses no sequence.";
    GapConditions = 7, "An expected last sequence ignores unused sequences.";
    Successors = 7, "A successor takes over its subjects in one change, and its copies keep their append times.";
    KafkaBatches = 7, "Kafka's record batches are stored and fetched as they were produced, including their compression.";
    KafkaEviction = 7, "Short-lived Kafka producers do not lock out new ones.";
    SharedSubscriptions = 7, "The members of a Kafka group that subscribe to the same topics count them once towards its size.";
    Tokens = 7, "Tokens of registered issuers select users.";
    NarrowGrants = 7, "A grant can name consumers and Kafka groups, or allow only backups.";
    AuditedJoins = 7, "The audit log records each node that joins.";
}

#[cfg(test)]
mod tests {
    use super::Feature;

    /// `NEWEST_VERSION` relies on the order.
    #[test]
    fn versions_ascend_without_gaps() {
        let mut versions: Vec<u32> = Feature::ALL.iter().map(|feature| feature.version()).collect();
        versions.dedup();
        assert_eq!(versions, Vec::from_iter(versions[0]..=Feature::NEWEST_VERSION));
    }
}
