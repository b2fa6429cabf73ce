//! Publishing through a leader whose catalog view has not yet seen a cluster version upgrade.

use std::assert_matches;
use std::sync::Arc;

use mainstem::machine::migrate::MIGRATED_VERSION;
use mainstem::machine::{FEATURE_LEVEL, ItemOutcome};
use mainstem::raft::{MetaChange, MetaObserver};
use mainstem_core::wire::{internal as pb, v1};

use super::relay::{OUTSIDER, shutdown, start_cluster};

#[tokio::test(flavor = "multi_thread")]
async fn stale_leader_adopts_the_level_of_another_node() {
    let (cluster, planes) = start_cluster().await;
    let all: Vec<_> = planes.iter().flatten().collect();
    let before = Arc::new(pb::ClusterRecord {
        cluster_version: MIGRATED_VERSION,
        ..pb::ClusterRecord::default()
    });
    for plane in &all[..OUTSIDER] {
        plane.broker.view().changed(&[MetaChange::Cluster(before.clone())]);
        assert_eq!(plane.broker.view().feature_level(), MIGRATED_VERSION);
    }
    let expect = v1::Expectation {
        subjects: vec![v1::SubjectExpectation {
            subject: "a.b".into(),
            last_sequence: 17,
        }],
        ..v1::Expectation::default()
    };
    let mut attempts = 0..100;
    let outcome = loop {
        // Retry if an election interferes.
        match all[OUTSIDER].publish_once(0, Some(expect.clone())).await {
            Ok(outcome) => break outcome,
            Err(error) => assert!(attempts.next().is_some(), "{error}"),
        }
    };
    assert_matches!(outcome, ItemOutcome::Rejected(_));
    let mut levels = all[..OUTSIDER].iter().map(|plane| plane.broker.view().feature_level());
    assert!(levels.any(|level| level == FEATURE_LEVEL));
    shutdown(cluster, planes).await;
}
