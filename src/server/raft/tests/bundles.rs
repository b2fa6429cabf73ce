//! The stored format of bundles, and bundles that cannot be applied.

use pb::group_command::Op;

use super::*;
use crate::base::RetryClass;
use crate::bundle::{self, Footprint};
use crate::machine::migrate::{BUNDLE_LEVEL, MIGRATED_VERSION};
use crate::machine::{GroupOutcome, ItemOutcome, PublishRejection};
use crate::wire::v1;
use crate::{Applied, Group, ProposeError, Urgency};

/// A publish of two messages to shard 3, a claim by its consumer 1, and an expiry of shard 4. Logs hold this encoding, so
/// it must never change.
const GOLDEN: &str = "\
    08048a018c010a5b08042a57080310e8071a500a4e4d42010002000000360000003600000000000000324471e12300000077\
    41b5660f03612e6201006b02696408070605040302010100016801000000767061796c6f6164030000005d1184b80001780a\
    22080482011d080311010000000000000018e8072a0d0909000000000000001001180a0a0908043205080410e807";

#[tokio::test(flavor = "multi_thread")]
async fn golden_bundle_is_encoded_and_applied() {
    let byte = |at: usize| u8::from_str_radix(&GOLDEN[at..at + 2], 16).unwrap();
    let golden: Bytes = (0..GOLDEN.len()).step_by(2).map(byte).collect();
    let publish = Footprint::of_publish(SHARD, 1).with_retention(Some(v1::RetentionPolicy::Limits));
    let mut packed = Vec::new();
    for command in bundle::unpack(golden.clone()).unwrap() {
        let footprint = Footprint::of(&command).unwrap_or(publish);
        bundle::pack(
            &mut packed,
            command.encode_to_vec().into(),
            Some(footprint),
            footprint.shard.get(),
        );
    }
    assert_eq!(packed.remove(0).encode(), (golden.clone(), vec![3, 3, 4]));

    let dir = tempfile::tempdir().unwrap();
    let store = open_store(dir.path());
    let context = context(&store);
    let mut log = GroupLog::open(store.log().clone(), GROUP).unwrap();
    let mut machine = GroupStateMachine::open(GROUP, context.clone(), log.clone()).unwrap();
    let create_consumer = Op::SetConsumer(pb::SetConsumer {
        shard_id: SHARD.get(),
        consumer: Some(pb::ConsumerRecord {
            id: 1,
            revision: 1,
            spec: Some(v1::ConsumerSpec {
                name: "c".into(),
                ack_wait_us: Some(1_000_000),
                ..Default::default()
            }),
            ..Default::default()
        }),
        next: 1,
        ..Default::default()
    });
    let mut all = entries(2);
    all.push(entry(3, create_consumer));
    all.push(Entry {
        log_id: id(4),
        payload: EntryPayload::Normal(Proposal(golden)),
    });
    append(&mut log, all.clone()).await;
    apply(&mut machine, all).await;
    assert_eq!(stored(&store).len(), 1);
    let consumer = context.directory.get(SHARD).unwrap().consumer(1).unwrap();
    assert_eq!((consumer.next, consumer.pending), (3, 2));
}

/// Publishes one message for each pair of a shard and a producer sequence, in one round. Returns the log index and the
/// outcome of each.
async fn publish_round(group: &Group, messages: &[(u64, u64)]) -> Vec<Result<(u64, ItemOutcome), ProposeError>> {
    let mut proposals = Vec::new();
    for &(shard_id, sequence) in messages {
        let mut builder = BatchBuilder::new();
        builder
            .push(&RecordFields {
                subject: "a",
                key: None,
                message_id: None,
                event_time: None,
                headers: &[],
                payload: format!("message {sequence} of shard {shard_id}").as_bytes(),
            })
            .unwrap();
        let item = pb::PublishItem {
            batch: builder.build(Codec::None).unwrap(),
            producer: Some(pb::ProducerStamp {
                producer_id: 1,
                epoch: 1,
                sequence,
            }),
            ..Default::default()
        };
        let command = pb::GroupCommand {
            feature_level: BUNDLE_LEVEL,
            op: Some(Op::Publish(pb::Publish {
                shard_id,
                time_us: 1_000,
                items: vec![item],
                ..Default::default()
            })),
        };
        let footprint = Some(Footprint::of_publish(ShardId::new(shard_id), 1));
        proposals.push(
            group
                .stage(command.encode_to_vec().into(), footprint, Urgency::Deferred)
                .await
                .unwrap(),
        );
    }
    let mut outcomes = Vec::new();
    for mut pending in proposals {
        outcomes.push(pending.wait().await.map(|(index, _, applied)| {
            let Applied::Command(GroupOutcome::Published(mut items)) = applied else {
                panic!("the publish was not applied");
            };
            (index.get(), items.remove(0))
        }));
    }
    outcomes
}

fn corrupt_payload(dir: &std::path::Path, text: &[u8]) {
    use std::os::unix::fs::FileExt;
    for file in std::fs::read_dir(dir.join("payload")).unwrap() {
        let path = file.unwrap().path();
        let content = std::fs::read(&path).unwrap();
        if let Some(at) = content.windows(text.len()).position(|window| window == text) {
            let file = std::fs::File::options().write(true).open(path).unwrap();
            file.write_all_at(b"?", at as u64).unwrap();
            return;
        }
    }
    panic!("the message is not in a payload file");
}

// With one thread, all proposals of a round are queued before the staging task runs.
#[tokio::test]
async fn rejected_bundle_has_no_effect_and_is_retried_in_order() {
    const HEALTHY: u64 = 1;
    const DAMAGED: u64 = 2;
    let dir = tempfile::tempdir().unwrap();
    let options = StoreOptions {
        dir: dir.path().to_owned(),
        min_free_bytes: 0,
        payload_min_bytes: 0,
        min_blob_bytes: 1,
        ..StoreOptions::default()
    };
    let store = Store::open(options, None).unwrap();
    let groups = Groups::new(&store, 1 << 20, Arc::new(NoObserver));
    let group = groups.start(GROUP, ReplicaId::new(1)).await.unwrap();
    group.wait_ready(Duration::from_secs(60)).await.unwrap();
    for (shard_id, max_messages) in [(HEALTHY, None), (DAMAGED, Some(2))] {
        let config = Some(pb::ShardConfig {
            limits: Some(v1::Limits {
                max_messages,
                ..Default::default()
            }),
            producers_max: 10,
            producer_idle_us: 1_000_000,
            ..Default::default()
        });
        group
            .execute(MIGRATED_VERSION, Op::CreateShard(pb::CreateShard { shard_id, config }))
            .await
            .unwrap();
    }
    // A replica whose log has never been purged would restart after the rejection.
    let mut log = group.log().clone();
    let first = log.id_at(0).unwrap();
    store.state().flush().unwrap();
    log.purge(first).await.unwrap();
    for sequence in 1..=2 {
        let outcomes = publish_round(&group, &[(HEALTHY, sequence), (DAMAGED, sequence)]).await;
        assert!(
            matches!(&outcomes[..], [Ok((one, _)), Ok((other, _))] if one == other),
            "not bundled: {outcomes:?}"
        );
    }
    // The third publish trims the first message, and then reads the second.
    corrupt_payload(dir.path(), b"message 2 of shard 2");
    let round = [(HEALTHY, 3), (DAMAGED, 3), (HEALTHY, 4)];
    let healthy_batches = || {
        store
            .state()
            .batches(ShardId::new(HEALTHY), Sequence::FIRST)
            .flatten()
            .count()
    };

    let outcomes = publish_round(&group, &round).await;
    for bundled in &outcomes[..2] {
        assert_eq!(bundled.as_ref().unwrap_err().retry_class(), RetryClass::DidNotHappen);
    }
    let gap = ItemOutcome::Rejected(PublishRejection::OutOfOrder { expected: 3 });
    assert_eq!(outcomes[2].as_ref().unwrap().1, gap);
    assert_eq!(healthy_batches(), 2);

    let outcomes = publish_round(&group, &round).await;
    assert!(
        matches!(outcomes[..], [Ok(_), Err(ProposeError::Damaged(_)), Ok(_)]),
        "{outcomes:?}"
    );
    assert_eq!(healthy_batches(), 4);
    groups.shutdown().await;
}
