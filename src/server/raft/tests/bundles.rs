//! The stored format of bundles, and bundles that cannot be applied.

use pb::group_command::Op;

use super::*;
use crate::bundle::{self, BUNDLE_LEVEL, Footprint};
use crate::wire::v1;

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
    let publish = Footprint::of_publish(BUNDLE_LEVEL, SHARD, 1)
        .unwrap()
        .with_retention(Some(v1::RetentionPolicy::Limits));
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
