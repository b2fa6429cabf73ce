//! The command that takes a catalog of an old cluster version to the lowest version at which a node serves.

use std::assert_matches;

use mainstem::machine::migrate::MIGRATED_VERSION;
use mainstem::machine::{CLUSTER_VERSION, MetaMachine, MetaOutcome, MetaRejection};
use mainstem::model::StreamId;
use mainstem_core::wire::internal::v1::{self as pb, meta_command::Op};
use mainstem_core::wire::jetstream::CONFIG_KEY;
use mainstem_core::wire::spec::normalise;
use mainstem_core::wire::v1::StreamSpec;

use crate::support::Store;
use crate::support::catalog::{Catalog, node};

const MIGRATE: Op = Op::Migrate(pb::Migrate {});

/// Returns a catalog at `version` with the records that an activation converts: a stream that republishes, and a
/// removed stream.
fn catalog_at(version: u32) -> Catalog {
    let mut catalog = Catalog::new(3);
    catalog.upgrade(version);
    for (id, name) in [(1, "republishing"), (2, "removed")] {
        let config = r#"{"republish":[{"dest":"payments"},0]}"#;
        let spec = StreamSpec {
            name: name.into(),
            replicas: 1,
            metadata: [(CONFIG_KEY.to_owned(), config.to_owned())].into(),
            ..StreamSpec::default()
        };
        let stream_id = StreamId::new(id).to_string();
        catalog.apply_ok(Op::CreateStream(pb::CreateStream {
            stream_id: stream_id.clone(),
            spec: Some(normalise(&spec).unwrap()),
            ..pb::CreateStream::default()
        }));
        catalog.apply(Op::ActivateStream(pb::ActivateStream { stream_id, shard_id: 0 }));
    }
    catalog.apply_ok(Op::RemoveStream(pb::RemoveStream {
        namespace: "default".into(),
        name: "removed".into(),
        grace_us: 1_000_000,
        ..pb::RemoveStream::default()
    }));
    catalog
}

fn streams(catalog: &Catalog) -> Vec<pb::StreamRecord> {
    catalog
        .machine
        .streams()
        .map(|stream| pb::StreamRecord::clone(stream))
        .collect()
}

#[test]
fn migration_converts_the_same_records_as_an_activation() {
    for version in 1..MIGRATED_VERSION {
        let mut migrated = catalog_at(version);
        let mut activated = migrated.copy();
        migrated.apply_ok(MIGRATE);
        activated.upgrade(MIGRATED_VERSION);
        assert_eq!(migrated.machine.cluster_version(), MIGRATED_VERSION);
        assert_eq!(streams(&migrated), streams(&activated), "from version {version}");
        let stream = migrated.machine.stream_by_name("default", "republishing").unwrap();
        assert_eq!(
            stream.spec.as_ref().unwrap().metadata.contains_key(CONFIG_KEY),
            version >= 4
        );
    }
}

#[test]
fn migration_has_no_effect_on_a_catalog_that_needs_none() {
    let mut migrated = catalog_at(1);
    migrated.apply_ok(MIGRATE);
    for mut catalog in [migrated, catalog_at(MIGRATED_VERSION), catalog_at(CLUSTER_VERSION)] {
        let before = catalog.store.0.borrow().meta.clone();
        catalog.apply_ok(MIGRATE);
        assert!(catalog.store.0.borrow().meta == before);
    }
}

#[test]
fn migrated_catalog_rejects_old_nodes_and_upgrades_normally() {
    let mut catalog = Catalog::new(3);
    catalog.apply_ok(MIGRATE);
    let returning = pb::JoinNode {
        incarnation: 2,
        cluster_version_max: MIGRATED_VERSION - 1,
        ..node(3)
    };
    assert_matches!(
        catalog.apply_rejected(Op::JoinNode(returning)),
        MetaRejection::NodeTooOld { .. }
    );
    catalog.upgrade(CLUSTER_VERSION);
    assert_eq!(catalog.machine.cluster_version(), CLUSTER_VERSION);
}

#[test]
fn migration_needs_an_initialised_catalog() {
    let command = pb::MetaCommand {
        op: Some(MIGRATE),
        ..pb::MetaCommand::default()
    };
    let outcome = MetaMachine::new().apply(&mut Store::new(false), &command);
    assert_matches!(outcome, Ok(MetaOutcome::Rejected(MetaRejection::NotInitialised)));
}
