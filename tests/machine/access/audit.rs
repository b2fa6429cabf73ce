//! The queue of audit events.

use mainstem::machine::meta::{AUDIT_BATCH_MAX, AUDIT_RESERVE, AUDIT_TRIM_MAX};
use mainstem::model::limits::{AUDIT_EVENT_BYTES_MAX, AUDIT_PENDING_MAX};
use mainstem::protocol::feature::Feature;
use prost::Message;

use super::*;
use crate::support::catalog::{load, node};

fn last_event(catalog: &Catalog) -> Arc<pb::AuditEvent> {
    catalog.machine.audit().iter().last().unwrap().clone()
}

fn record(count: usize) -> Op {
    let event = pb::AuditEvent {
        action: "stream.purge".into(),
        ..pb::AuditEvent::default()
    };
    Op::RecordAudit(pb::RecordAudit {
        events: vec![event; count],
    })
}

/// Adds events until the queue has `len` of them.
fn fill(catalog: &mut Catalog, len: usize) {
    while let missing @ 1.. = len - catalog.machine.audit().len() {
        changed(catalog.apply_unchecked("", record(missing.min(AUDIT_BATCH_MAX))));
    }
}

fn is_backlog(outcome: MetaOutcome) -> bool {
    matches!(outcome, MetaOutcome::Rejected(MetaRejection::AuditBacklog { .. }))
}

#[test]
fn each_requested_change_has_exactly_one_event() {
    let mut catalog = catalog(2);
    catalog.by = actor("anna", "anna01");
    catalog.apply_ok(Op::CreateUser(user("early")));
    catalog.apply_ok(record(1));
    assert!(catalog.machine.audit().is_empty(), "an open cluster is not audited");

    catalog.apply_ok(set_mode(AccessMode::Watched));
    let create = create_stream(1, "shop", "orders");
    catalog.apply_ok(Op::CreateStream(create.clone()));
    catalog.apply_ok(Op::CreateStream(create.clone()));
    catalog.apply_ok(Op::UpdateStream(pb::UpdateStream {
        namespace: "shop".into(),
        name: "orders".into(),
        spec: create.spec.map(|spec| v1::StreamSpec { replicas: 2, ..spec }),
        base_revision: 1,
        ..pb::UpdateStream::default()
    }));
    let event = last_event(&catalog);
    assert_eq!(event.details["changes"], "replicas: 1 -> 2");
    assert_eq!((&event.actor, event.time_us), (&catalog.by, catalog.time_us));
    assert_eq!(event.revision, catalog.machine.revision().get());
    catalog.request("remove", remove_stream("shop", "orders"));
    catalog.request("remove", remove_stream("shop", "orders"));
    catalog.apply_rejected(Op::DeleteUser("missing".into()));
    catalog.apply_ok(Op::DrainNode(pb::DrainNode {
        node_id: 2,
        leaders_only: true,
    }));
    catalog.apply_ok(set_mode(AccessMode::Open));
    catalog.apply_ok(Op::DeleteUser("early".into()));
    catalog.by = None;
    catalog.apply_ok(Op::UndrainNode(pb::UndrainNode { node_id: 2 }));
    catalog.apply_ok(Op::RecoverAdmin(key("admin1")));

    let brief = |e: &Arc<pb::AuditEvent>| format!("{} {} {}/{}", e.id, e.action, e.namespace, e.target);
    let events: Vec<String> = catalog.machine.audit().iter().map(brief).collect();
    let expected = [
        "1 access.mode /",
        "2 stream.create shop/orders",
        "3 stream.update shop/orders",
        "4 stream.delete shop/orders",
        "5 node.drain /node-2",
        "6 access.mode /",
        "7 user.delete /early",
        "8 access.recover /admin",
    ];
    assert_eq!(events, expected);
}

#[test]
fn events_are_bounded_and_contain_no_keys() {
    let mut catalog = closed_catalog(1);
    let long = |n| grant(&[Action::Read], &format!("s{n}"), &["é".repeat(100).as_str()]);
    catalog.apply_ok(Op::CreateUser(v1::User {
        grants: (0..50).map(long).collect(),
        ..admin("billing", "bill01")
    }));
    let event = last_event(&catalog);
    let size: usize = event.details.iter().map(|(name, value)| name.len() + value.len()).sum();
    assert!(size <= AUDIT_EVENT_BYTES_MAX && event.details["grants"].ends_with("..."));
    assert_eq!(
        (&*event.details["credentials"], &*event.details["roles"]),
        ("bill01", "admin")
    );
    let key = api_key("bill01");
    assert!(!event.encode_to_vec().windows(32).any(|bytes| bytes == key.sha256()));

    let mut event = pb::AuditEvent {
        action: "stream.purge".into(),
        details: [("filter".to_owned(), format!("orders.{}", key.expose()))].into(),
        ..pb::AuditEvent::default()
    };
    let events = vec![event.clone()];
    catalog.apply_ok(Op::RecordAudit(pb::RecordAudit { events }));
    assert_eq!(last_event(&catalog).details["filter"], "<redacted>");
    // The action becomes part of a subject, and the audit stream must accept every queued event.
    event.action = "stream.*".into();
    let invalid = Op::RecordAudit(pb::RecordAudit { events: vec![event] });
    assert_rejected(&mut catalog, invalid, "BAD_CHANGE", "lower-case tokens");
}

#[test]
fn full_queue_blocks_changes_but_not_recovery_or_revocation() {
    let mut catalog = closed_catalog(2);
    catalog.apply_ok(Op::CreateUser(admin("leaked", "leak01")));
    let anna = catalog.by.take();
    fill(&mut catalog, AUDIT_PENDING_MAX / 2);
    assert!(
        is_backlog(catalog.apply_unchecked("", record(1))),
        "denials use at most half"
    );
    catalog.by = anna;
    fill(&mut catalog, AUDIT_PENDING_MAX);

    let disable = |is_disabled| update("leaked", |u| u.disabled = Some(is_disabled));
    for op in [
        Op::CreateStream(create_stream(1, "default", "orders")),
        Op::CreateUser(user("billing")),
        update("leaked", |u| u.add_credentials = vec![key("leak02")]),
        disable(false),
        set_mode(AccessMode::Open),
        record(1),
    ] {
        assert!(is_backlog(catalog.apply_unchecked("", op.clone())), "{op:?}");
    }
    let toggle_drain = |n: usize| match n % 2 {
        0 => Op::DrainNode(pb::DrainNode {
            node_id: 2,
            leaders_only: true,
        }),
        _ => Op::UndrainNode(pb::UndrainNode { node_id: 2 }),
    };
    let urgent = [
        disable(true),
        update("leaked", |u| u.remove_credentials = strings(&["leak01"])),
        Op::DeleteUser("leaked".into()),
        Op::RecoverAdmin(key("admin1")),
    ];
    // These four commands and the drains exceed the reserve by four.
    for op in urgent.into_iter().chain((0..AUDIT_RESERVE).map(toggle_drain)) {
        let outcome = catalog.apply_unchecked("", op);
        assert!(!matches!(outcome, MetaOutcome::Rejected(_)), "{outcome:?}");
    }
    let full = AUDIT_PENDING_MAX + AUDIT_RESERVE;
    assert_eq!(catalog.machine.audit().len(), full);
    assert_eq!(load(&catalog.store).audit(), catalog.machine.audit());

    let anna = catalog.by.take();
    catalog.apply_unchecked("", Op::TrimAudit(u64::MAX));
    assert_eq!(catalog.machine.audit().len(), full - AUDIT_TRIM_MAX + 1);
    let event = last_event(&catalog);
    assert_eq!(
        (&*event.action, &*event.details["dropped_events"]),
        ("audit.overflow", "4")
    );
    catalog.apply_unchecked("", Op::TrimAudit(AUDIT_TRIM_MAX as u64 + 2));
    catalog.by = anna;
    changed(catalog.apply_unchecked("", Op::CreateUser(user("billing"))));
    assert_eq!(catalog.machine.audit().len(), AUDIT_PENDING_MAX);
}

#[test]
fn event_ids_are_not_reused_after_a_trim_or_a_rescue() {
    let mut catalog = closed_catalog(1);
    catalog.apply_ok(Op::TrimAudit(1));
    assert!(catalog.machine.audit().is_empty());
    let mut survivor = catalog.copy();
    catalog.apply_ok(record(AUDIT_BATCH_MAX));
    assert_eq!(catalog.machine.audit().iter().next().unwrap().id, 2);

    survivor.apply_ok(Op::Rescued(pb::Rescued::default()));
    let event = last_event(&survivor);
    assert_eq!(event.action, "cluster.rescue");
    assert!(event.id > last_event(&catalog).id);
    assert_eq!(survivor.machine.access(), catalog.machine.access());
}

#[test]
fn new_node_is_recorded_but_not_its_restart() {
    let version = Feature::AuditedJoins.version();
    let join = |id, incarnation| {
        Op::JoinNode(pb::JoinNode {
            incarnation,
            cluster_version_max: version,
            ..node(id)
        })
    };
    let joined = |catalog: &Catalog| {
        let events = catalog
            .machine
            .audit()
            .iter()
            .filter(|event| event.action == "node.join");
        Vec::from_iter(events.map(|event| event.target.clone()))
    };
    let mut catalog = closed_catalog(1);
    catalog.by = None;
    catalog.apply_ok(join(2, 1));
    assert!(
        joined(&catalog).is_empty(),
        "an older replica would not queue the event"
    );
    catalog.upgrade(version);
    catalog.apply_ok(join(3, 1));
    catalog.apply_ok(join(3, 2));
    assert_eq!(joined(&catalog), [node(3).name]);

    // A new node may be needed to bring the audit stream back.
    catalog.by = actor("anna", "anna01");
    fill(&mut catalog, AUDIT_PENDING_MAX);
    catalog.by = None;
    catalog.apply_unchecked("", join(4, 1));
    assert_eq!(joined(&catalog), [node(3).name, node(4).name]);
}
