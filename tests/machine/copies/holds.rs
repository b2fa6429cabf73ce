//! A queue deletes only the messages that a source has really copied.

use mainstem_core::wire::internal::v1 as pb;
use mainstem_core::wire::v1::RetentionPolicy;

use crate::support::copies::{Copy, item};

const HOLD: u64 = 9;

/// Reports a source's position, and returns the number of messages that remain.
fn report(queue: &mut Copy, epoch_mark: u64, next: u64) -> u64 {
    let report = pb::PublishItem {
        source: Some(pb::SourceStamp {
            source: 0,
            from: u64::MAX,
            upto: u64::MAX,
        }),
        instructions: Some(pb::Instructions {
            hold: Some(pb::HoldPosition {
                id: HOLD,
                next,
                epoch_mark,
            }),
            ..Default::default()
        }),
        ..Default::default()
    };
    queue.publish(1, vec![report]);
    queue.expire(1);
    queue.machine.messages()
}

#[test]
fn position_among_discarded_messages_releases_nothing() {
    let config = |epoch_mark| pb::ShardConfig {
        retention: RetentionPolicy::Interest.into(),
        holds: vec![HOLD],
        epoch_mark,
        ..Default::default()
    };
    let mut queue = Copy::new(config(0));
    // Epoch 0 is empty. The messages 1 to 3 belong to epoch 7.
    queue.configure(config(7));
    queue.publish(1, vec![item(&[None, None, None], None)]);

    assert_eq!(report(&mut queue, 8, 100_000), 3, "an unknown epoch");
    assert_eq!(report(&mut queue, 0, 3), 3, "beyond the end of an epoch");
    assert_eq!(report(&mut queue, 7, 3), 1);
}
