//! The rules that depend on the cluster version.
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
    Consumers = 2, "Consumers";
    ExtendedStreamOptions = 2, "Buckets, and stream options such as retention policies, TTLs, schedules and counters";
    Links = 2, "Links to other clusters";
    Mirrors = 2, "Mirrors";
    Sources = 2, "Sources";
    AtomicPublish = 2, "Atomic publishes";
    MultiSubjectConditions = 2, "Publish conditions on several subjects";
    MessageDeletion = 2, "Deletion of single messages";
    RemoteLastN = 2, "A node without a replica skips deleted messages when it finds the last N.";
    BatchDigests = 2, "A retried batch is matched by its digest as well as its sequence.";
    BatchProvenance = 2, "A stored batch records its producer, source position or schedules.";
    ProducerEviction = 2, "A full producer table evicts a closed or idle producer.";
    DeduplicationClock = 2, "Message IDs and producers keep expiring after a leader's clock was ahead.";
    PurgeForgetsIds = 2, "A purge forgets the IDs of the purged messages.";
    BatchErasure = 2, "A batch with few remaining messages is rewritten without the deleted ones.";
    UniformWorkLimit = 2, "A deletion stops at the same batch on every replica, and counts decompressed bytes.";
    ReplicaComparison = 2, "Replicas are compared by their digests.";
    RevisionChecks = 2, "Names and subjects are reused only after their former shards have released them.";
    StaleLimits = 2, "A batch that exceeds a limit during an edit is validated again instead of failing.";
    StaleExpiry = 2, "An expiry that was proposed before an edit deletes no messages by age.";
    AwaitLooserSettings = 2, "An edit that loosens settings completes when every shard has applied it.";
    StreamIdChecks = 2, "An edit or removal cannot affect a newer stream of the same name.";
    ExplicitGraceEnd = 2, "A removed stream can be restored until a command ends its grace period.";
    RestorableUndelete = 2, "`undelete` prefers a stream that can be restored.";
    AbandonedShards = 2, "A removed stream is deleted even if a replica of its shards is unrecoverable.";
    EndLostMoves = 2, "Deleting a stream ends a shard move whose two groups are lost.";
    AvoidFailedReplicas = 2, "New shards avoid groups that have lost their quorum to failed replicas.";
    PendingVoters = 2, "Quorum checks include the voters of a membership change that may be committed.";
    ShardsInUse = 2, "Quorum checks count only the shards in use, including the targets of moves.";
    ActualCatalogVoters = 2, "Removing a catalog replica also needs a majority of the voters in the Raft log.";
    KeepFormerVoter = 2, "A node keeps its former catalog replica until a leader confirms that it has no vote.";
    RequestWindow = 2, "One node's fast clock cannot expire the stored responses to request IDs.";
    RescueRecord = 2, "A rescue skips the IDs and revisions that lost log entries may have assigned.";

    AccessControl = 3, "Users, roles and quotas";
    AuditLog = 3, "The audit log and its protected namespace";
    Backups = 3, "Backups, restores and `import nats`";
    RegionPolicies = 3, "Region policies";
    StandbyConsumers = 3, "Consumer checkpoints, and copies of consumers on mirrors";
    MessagesRight = 3, "The link right `messages`";
    MirrorOrigin = 3, "A mirror records its first origin for `region failback`.";
    PromotionCleanup = 3, "A promotion starts the consumers' epoch, and deletes obsolete messages before live ones.";
    Tombstones = 3, "Nodes delete only the groups that have a tombstone, and `quarantine drop` is available.";
    DropLostGroup = 3, "An unused shared group with unrecoverable replicas is replaced.";
    DedicatedGroupLimit = 3, "The limit on dedicated groups per node";
    PayloadFiles = 3, "Payload files";
    IdFingerprints = 3, "Message IDs are stored as fingerprints, up to 8,000,000 per shard.";
    LongHistory = 3, "`--max-per-subject` above 64";
    MarkerExpiry = 3, "Delete markers expire together with the earlier messages of their subject.";
    WildcardLookups = 3, "Wildcards in publish conditions and in reads of a subject's last message";
    ScheduleStart = 3, "Start times for repeating schedules";
    SubjectLocations = 3, "The subject index stores the batch and size of a subject's last message.";
    BatchStubs = 3, "A batch whose messages are all deleted shrinks to a placeholder.";
    RecordWorkLimit = 3, "The work of a log entry is also limited by subjects and records.";
    ConsumerLevel = 3, "A consumer keeps the highest feature level that was applied to it.";
    LostSessions = 3, "Poison messages are isolated, and losing a session makes no dead letters.";
    FairRedelivery = 3, "Redeliveries are served in the order of their deadlines, in turns with new messages.";
    DeferredKeys = 3, "A keyed consumer defers the messages of blocked keys.";
    SkipUnmatched = 3, "A filtered consumer skips ranges without a match, and does not scan them for deletions.";
    ShardMaxDeliver = 3, "The shard enforces `max_deliver` when a client naks a message.";
    SkippedCount = 3, "A consumer counts the messages that were deleted before delivery.";
    ConsumerCount = 3, "A stream's consumers are counted without listing them.";

    Directory = 4, "Names that are shared between linked clusters";
    LinkOptions = 4, "Link options, including shared users";
    FailoverRecords = 4, "Protection that follows the writer, and `region adopt`";
    OlderMirrorCheck = 4, "A writer rejects edits that a mirror of an earlier version cannot apply.";
    MirrorDeduplication = 4, "A mirror also stores the IDs and producer sequences of deleted messages.";
    ReusedIds = 4, "On a mirror, an ID that the origin has reused moves to the newer message.";
    SuspendedInterest = 4, "A forced promotion suspends interest retention until every shard has the consumers.";
    FencingEpoch = 4, "Fencing tokens increase after a restore or a forced promotion.";
    AcceptLoss = 4, "`cluster accept-loss`";
    DefaultReplicas = 4, "The cluster setting `default-replicas`";
    DedicatedEdits = 4, "`stream edit --dedicated`";
    HistoryEdits = 4, "Edits of `--max-per-subject` and of a bucket's history";
    ConsumerFilterEdits = 4, "Edits of a consumer's filters and `headers_only`";
    AwaitAllSettings = 4, "Every edit of shard settings completes when every shard has applied it.";
    RaisedLimits = 4, "Subjects above 255 bytes, and the other raised limits";
    IdShares = 4, "`limits.message_ids_max`";
    RemoteSnapshots = 4, "Backup snapshots through a node without a replica";
    EarlyRestoreState = 4, "A restore accepts a shard's state before its messages, and in a dry run.";
    ConsumerCalls = 4, "Recovery of lost fetch responses";
    WaitingClaims = 4, "A session's claims wait at the leader, and can be withdrawn.";
    ReplacementCapacity = 4, "A full stream accepts writes that replace other messages.";
    WatchResync = 4, "Watches reload after a purge or loss that may have deleted a current value.";
    SourceFamilies = 4, "A source keeps its position when its filter is edited.";
    SettledResponses = 4, "A shard forgets the responses to batches that their producer will not retry.";
    Bundles = 4, "Several commands share one log entry.";
    RequestLimitPerStream = 4, "Each stream raises the limit on stored responses to request IDs.";
    EndPartlyLostMoves = 4, "Deleting a stream ends a shard move that has lost one of its groups.";
    StablePoolSize = 4, "A lost group that sets the pool's size is deleted only together with its replacement.";
    DropUnplaceableGroups = 4, "A drain deletes the unused shared groups that need more nodes than remain.";
    Passwords = 4, "NATS: passwords";
    Advisories = 4, "NATS: advisories for exhausted and terminated messages";
    Republish = 4, "NATS: `republish`";
    PriorityGroups = 4, "NATS: priority groups";
    JetStreamRules = 4, "NATS: mirrors, start positions of sources, sourced buckets and JetStream's transforms";

    AbsentReplicas = 5, "A lost batch blocks no other shard while a replica is offline.";
    IndependentAckWait = 5, "A consumer's backoff does not shorten its explicit ack wait.";
    NakReasons = 5, "A dead letter has the reason of its last nak.";
    StrictOrder = 5, "`consumer create --strict-order`";
    MirroredDurability = 5, "`--durability mirrored`";
    SharedRevocations = 5, "A revoked key is also revoked in the clusters that share users.";
    BucketIds = 5, "A new bucket accepts more than 16,666 writes per second and shard.";
    GroupSplits = 5, "Streams fill one pooled group, which is split when it is busy or the cluster grows.";
    ZeroFilledWal = 5, "The WAL is filled with zeros ahead of small writes.";
    EmbeddedProducers = 5, "A shard's record includes the records of its latest producers.";
    Tiering = 5, "Tiered storage";
    StreamCompression = 5, "`stream create --compression`";
    ExplicitShards = 5, "`stream create --explicit-shards`";
    Compaction = 5, "`stream create --compact-after`";
    Kafka = 5, "The Kafka listener";

    CompleteCopies = 6, "A mirror deletes no message before it has the replacement, and records whether it is complete.";
    StandbyChanges = 6, "A stream keeps its standby until the next one has caught up.";
    InheritedTiering = 6, "A mirror follows the local limits of its writer, unless they were edited on the mirror.";
    CopiedTimers = 6, "A delivery keeps its TTL while TTLs are suspended, and a mirror learns which repetitions were delivered.";
    LastMarker = 6, "Compaction keeps a delete marker that is the last message of its shard, and counts the TTL from a late compaction.";
    KafkaConfig = 6, "A Kafka topic keeps its settings as they were declared, and can use `LogAppendTime`.";
    KeyCompaction = 6, "`--compact-by-key`, with which compaction can be enabled later";
    KeptKeyPrefix = 6, "An edit of a stream's subjects keeps the keys that Kafka clients see.";
    AddedShards = 6, "`stream edit --shards` and `CreatePartitions`";
    TimeIndex = 6, "A shard indexes event times, so that Kafka's lookups by time are exact.";
    DegradedCreation = 6, "A stream can be created while only a quorum of its replicas is online.";
    RecreatedBuckets = 6, "The fencing tokens of a recreated bucket exceed those of the removed one.";
    RetryNow = 6, "`consumer retry` ends a redelivery delay.";
    KafkaImport = 6, "`import kafka`";
    TierRecovery = 6, "The tier describes its streams, keeps the objects of lost shards, and rewrites, recalls and moves objects.";
    Recovery = 6, "`cluster recover`";
    CarriedUserKeys = 6, "A carried user can have keys of its own in a standby.";
    EvenShards = 6, "The number of pooled groups that a stream uses is a multiple of its nodes.";

    AutomaticReplicas = 7, "A stream without a replica count has three replicas, or one per node, and gains them as nodes join.";
    RejectingQueues = 7, "A full work queue or interest stream rejects new messages.";
    SubjectIds = 7, "A message ID is unique within its subject, except for NATS clients.";
    LastingSchedules = 7, "Neither the age limit nor an ordinary publish ends a schedule.";
    Declarations = 7, "`ensure_` calls apply a changed declaration, and keep an operator's edits otherwise.";
    OrderedConsumers = 7, "An exclusive consumer keeps its order after a failure, and a backoff never shortens the ack wait.";
    Owners = 7, "A source, `republish` or repeating schedule pauses when its owner loses the right that it needs.";
    WithdrawnCredentials = 7, "A restore omits the credentials of removed users.";
    SourceRetention = 7, "Acks delete no message that a source has yet to copy.";
    PromotionGap = 7, "A forced promotion reuses no sequence.";
}

#[cfg(test)]
mod tests {
    use super::Feature;

    /// `NEWEST_VERSION` relies on the order.
    #[test]
    fn versions_ascend_without_gaps() {
        let mut versions: Vec<u32> = Feature::ALL.iter().map(|feature| feature.version()).collect();
        versions.dedup();
        assert_eq!(versions, Vec::from_iter(2..=Feature::NEWEST_VERSION));
    }
}
