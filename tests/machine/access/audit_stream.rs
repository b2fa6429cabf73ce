//! The audit stream and the protection of the system namespace.

use mainstem::model::access::{AUDIT_STREAM, SYSTEM_NAMESPACE};

use super::*;
use crate::support::catalog::node;

fn ensure(id: u128, unreachable_nodes: &[u64]) -> Op {
    Op::EnsureAuditStream(pb::EnsureAuditStream {
        kafka_groups: false,
        stream_id: StreamId::new(id).to_string(),
        unreachable_nodes: unreachable_nodes.to_vec(),
        ended_replicas: Vec::new(),
    })
}

fn audit_stream(catalog: &Catalog) -> Arc<pb::StreamRecord> {
    catalog
        .machine
        .stream_by_name(SYSTEM_NAMESPACE, AUDIT_STREAM)
        .unwrap()
        .clone()
}

fn edit(catalog: &Catalog, change: impl FnOnce(&mut v1::StreamSpec)) -> Op {
    let stream = audit_stream(catalog);
    let mut spec = stream.spec.clone().unwrap();
    change(&mut spec);
    Op::UpdateStream(pb::UpdateStream {
        namespace: SYSTEM_NAMESPACE.into(),
        name: AUDIT_STREAM.into(),
        spec: Some(spec),
        base_revision: stream.revision,
        ..pb::UpdateStream::default()
    })
}

#[test]
fn replica_count_follows_the_nodes() {
    let mut catalog = closed_catalog(1);
    let replicas = |catalog: &mut Catalog, unreachable: &[u64]| {
        catalog.apply_ok(ensure(1, unreachable));
        audit_stream(catalog).spec.as_ref().unwrap().replicas
    };
    assert_eq!(replicas(&mut catalog, &[]), 1);
    for id in 2..=4 {
        catalog.apply_ok(Op::JoinNode(pb::JoinNode {
            cluster_version_max: 3,
            ..node(id)
        }));
    }
    assert_eq!(replicas(&mut catalog, &[3, 4]), 2);
    assert_eq!(replicas(&mut catalog, &[]), 3);
    assert_eq!(replicas(&mut catalog, &[2, 3, 4]), 3, "an outage does not lower it");
    let lower = edit(&catalog, |spec| spec.replicas = 1);
    assert_rejected(&mut catalog, lower, "STREAM_PROTECTED", "keeps three replicas");
    let drain = |node_id, leaders_only| Op::DrainNode(pb::DrainNode { node_id, leaders_only });
    catalog.apply_ok(drain(4, false));
    catalog.apply_ok(drain(3, true));
    assert_eq!(replicas(&mut catalog, &[]), 3, "maintenance does not lower it");
    catalog.apply_ok(drain(3, false));
    assert_eq!(replicas(&mut catalog, &[]), 2);
}

#[test]
fn no_command_makes_the_audit_stream_lose_events() {
    let mut catalog = catalog(1);
    assert_rejected(&mut catalog, ensure(1, &[]), "STREAM_PROTECTED", "leaves open");
    for name in [AUDIT_STREAM, "other"] {
        let create = Op::CreateStream(create_stream(2, SYSTEM_NAMESPACE, name));
        assert_rejected(&mut catalog, create, "STREAM_PROTECTED", "cannot be created");
    }
    catalog.apply_ok(set_mode(AccessMode::Watched));
    catalog.apply_ok(ensure(1, &[]));
    catalog.apply_ok(set_mode(AccessMode::Open));
    let stream = audit_stream(&catalog);
    let spec = stream.spec.as_ref().unwrap();
    assert!(spec.deny_purge && spec.deny_delete);

    let max_age_us = spec.limits.unwrap().max_age_us.unwrap();
    let set_age = |catalog: &Catalog, us| edit(catalog, |s| s.limits.as_mut().unwrap().max_age_us = us);
    for op in [
        set_age(&catalog, Some(max_age_us - 1)),
        edit(&catalog, |s| s.limits.as_mut().unwrap().max_bytes = Some(1 << 40)),
        edit(&catalog, |s| s.limits.as_mut().unwrap().max_message_bytes = Some(1)),
        edit(&catalog, |s| s.subjects = strings(&["other"])),
        edit(&catalog, |s| s.sealed = true),
        edit(&catalog, |s| s.allow_ttl = true),
        edit(&catalog, |s| s.sources = vec![v1::StreamSource::default()]),
        remove_stream(SYSTEM_NAMESPACE, AUDIT_STREAM),
        Op::SetCopy(pb::SetCopy {
            stream_id: stream.stream_id.clone(),
            base_revision: stream.revision,
            copy: Some(pb::StreamCopy::default()),
        }),
        Op::SetAside(pb::SetAside {
            stream_id: stream.stream_id.clone(),
            base_revision: stream.revision,
            ..pb::SetAside::default()
        }),
    ] {
        assert_rejected(&mut catalog, op, "STREAM_PROTECTED", "audit stream");
    }
    catalog.apply_ok(set_age(&catalog, Some(max_age_us + 1)));
    catalog.apply_ok(set_age(&catalog, None));
    let limited = set_age(&catalog, Some(2 * max_age_us));
    assert_rejected(&mut catalog, limited, "STREAM_PROTECTED", "cannot be shortened");
}

#[test]
fn lost_audit_stream_can_be_replaced() {
    let mut catalog = closed_catalog(2);
    catalog.apply_ok(ensure(1, &[1]));
    catalog.form(audit_stream(&catalog).shards[0].group_id);
    catalog.apply_ok(Op::RemoveNode(pb::RemoveNode {
        node_id: 2,
        force: true,
        accept_loss: true,
        ..pb::RemoveNode::default()
    }));
    catalog.apply_ok(remove_stream(SYSTEM_NAMESPACE, AUDIT_STREAM));
    assert!(matches!(catalog.apply(ensure(2, &[])), MetaOutcome::StreamCreated(_)));
    let stream = audit_stream(&catalog);
    catalog.apply_ok(Op::ActivateStream(pb::ActivateStream {
        stream_id: stream.stream_id.clone(),
        shard_id: 0,
    }));
}
