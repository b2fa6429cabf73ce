//! How a cluster's copy of a stream changes role in response to other clusters' states and to operator commands.

use mainstem::control::failover::{
    PromotionDecision, accept_grant, copy_state, detach, follow, force_promotion, on_promotion_request,
    on_remote_state, rejoin,
};
use mainstem_core::wire::internal::v1::{CopyRole, StreamCopy, WriterEpoch};

fn granted(number: u64, mark: u64) -> Option<WriterEpoch> {
    Some(WriterEpoch {
        number,
        granted: true,
        mark,
        ..WriterEpoch::default()
    })
}

fn mirror(cluster: &str, epoch: Option<WriterEpoch>) -> StreamCopy {
    StreamCopy {
        role: CopyRole::Mirror.into(),
        cluster: cluster.into(),
        epoch,
        ..StreamCopy::default()
    }
}

fn writer(epoch: Option<WriterEpoch>) -> StreamCopy {
    StreamCopy {
        role: CopyRole::Writer.into(),
        epoch,
        ..StreamCopy::default()
    }
}

/// Returns the cluster that `own` follows after it receives the state `theirs` from `cluster`.
fn after(own: &StreamCopy, cluster: &str, theirs: &StreamCopy) -> Option<String> {
    Some(on_remote_state(own, cluster, &copy_state("", Some(theirs)), |writer| writer != "nobody")?.cluster)
}

#[test]
fn mirror_follows_new_writer_from_any_source() {
    let own = mirror("eu", None);
    let (us, eu) = (writer(granted(2, 1)), mirror("us", granted(2, 1)));
    assert_eq!(after(&own, "us", &us).as_deref(), Some("us"));
    assert_eq!(after(&own, "eu", &eu).as_deref(), Some("us"));
    let elsewhere = mirror("nobody", granted(2, 1));
    assert_eq!(
        after(&own, "eu", &elsewhere).as_deref(),
        Some("eu"),
        "following that writer is not allowed"
    );
    // A mirror that is pointed at a non-writer is redirected to the writer.
    let sent = follow(&mirror("us", granted(2, 1)), "eu").unwrap().unwrap();
    assert_eq!(
        (sent.cluster.as_str(), after(&sent, "eu", &eu).as_deref()),
        ("eu", Some("us"))
    );
}

#[test]
fn fenced_copy_keeps_the_highest_gap_count() {
    let with_gaps = |number, gap_count| writer(granted(number, number).map(|epoch| WriterEpoch { gap_count, ..epoch }));
    for (own, theirs) in [(2, 1), (1, 2)] {
        let announced = copy_state("", Some(&with_gaps(3, theirs)));
        let fenced = on_remote_state(&with_gaps(2, own), "us", &announced, |_| true).unwrap();
        assert_eq!(force_promotion(&fenced, 9).unwrap().epoch.unwrap().gap_count, 2);
    }
}

/// The new writer was unreachable when the mirror learned of it.
#[test]
fn lagging_mirror_switches_to_writer_later() {
    let left = mirror("eu", granted(2, 1));
    assert_eq!(after(&left, "us", &writer(granted(2, 1))).as_deref(), Some("us"));
    assert_eq!(after(&left, "ap", &mirror("us", granted(2, 1))), None);
    assert_eq!(after(&left, "nobody", &writer(granted(2, 1))), None);
    let there = mirror("us", granted(2, 1));
    assert_eq!(
        after(&there, "us", &writer(granted(2, 1))),
        None,
        "the mirror already follows the writer"
    );
    let first = mirror("eu", None);
    assert_eq!(
        after(&first, "us", &writer(None)),
        None,
        "neither stream has ever failed over"
    );
}

#[test]
fn promotion_request_waits_only_while_grant_is_possible() {
    let asking = StreamCopy {
        hand_over: 7,
        ..mirror("eu", None)
    };
    assert!(detach(&asking, 1).is_err() && rejoin(&asking).is_err() && follow(&asking, "ap").is_err());
    // The requester may itself be the cluster that was granted this epoch.
    assert_eq!(
        after(
            &asking,
            "ap",
            &writer(Some(WriterEpoch {
                number: 2,
                granted: false,
                mark: 1,
                last_forced: 2,
                ..WriterEpoch::default()
            }))
        ),
        None
    );
    assert_eq!(after(&asking, "ap", &writer(granted(2, 9))).as_deref(), Some("ap"));
    let forced = force_promotion(&mirror("eu", None), 9).unwrap();
    assert_eq!(
        after(&asking, "ap", &forced).as_deref(),
        Some("ap"),
        "the forced epoch is later than any possible grant"
    );
    // A grant that arrives after that is stale.
    let late = StreamCopy {
        epoch: forced.epoch,
        ..asking.clone()
    };
    assert_eq!(accept_grant(&late, granted(2, 7).unwrap()), None);
    assert!(accept_grant(&asking, granted(2, 7).unwrap()).is_some());
}

#[test]
fn epoch_kept_by_mirror_does_not_fence_writer() {
    let drilled = force_promotion(&mirror("eu", None), 8).unwrap();
    let back = follow(&mirror("us", drilled.epoch), "eu").unwrap().unwrap();
    let writer = StreamCopy::default();
    assert_eq!(
        on_remote_state(&writer, "ap", &copy_state("s", Some(&back)), |_| true),
        None
    );
    assert!(on_remote_state(&writer, "us", &copy_state("s", Some(&drilled)), |_| true).is_some());
}

#[test]
fn unclaimed_grant_ends_when_stream_is_written_again() {
    let given = StreamCopy {
        granted: granted(2, 7),
        ..mirror("us", granted(2, 7))
    };
    assert_eq!(
        on_promotion_request(&given, "us", 7, None),
        PromotionDecision::Granted(granted(2, 7).unwrap())
    );
    let forced = force_promotion(&given, 8).unwrap();
    assert!(matches!(
        on_promotion_request(&forced, "us", 7, None),
        PromotionDecision::Rejected(_)
    ));
}
