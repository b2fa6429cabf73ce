//! Access modes, the last administrator, and the cluster version that access control needs.

use mainstem::machine::MetaMachine;
use mainstem::model::limits::CREDENTIALS_MAX;

use super::*;
use crate::support::Store;
use crate::support::catalog::node;

fn administrators(catalog: &Catalog) -> Vec<&str> {
    let access = catalog.machine.access();
    access.administrators(catalog.time_us).map(|user| user.name()).collect()
}

#[test]
fn older_cluster_versions_reject_access_commands_and_ignore_the_actor() {
    let mut catalog = Catalog::new(1);
    catalog.upgrade(2);
    for op in [
        Op::CreateUser(user("anna")),
        set_mode(AccessMode::Watched),
        Op::RecoverAdmin(key("admin1")),
        Op::TrimAudit(1),
    ] {
        assert_rejected(&mut catalog, op, "UPGRADE_BLOCKED", "version 2 is active");
    }
    // An older replica does not decode the actor, and must write the same records.
    let mut older = catalog.copy();
    catalog.by = actor("anonymous", "");
    for catalog in [&mut catalog, &mut older] {
        catalog.request("create", Op::CreateStream(create_stream(1, "default", "orders")));
    }
    assert_eq!(catalog.store.0.borrow().meta, older.store.0.borrow().meta);
}

#[test]
fn only_an_authenticated_administrator_closes_the_cluster() {
    let mut catalog = catalog(1);
    let close = || set_mode(AccessMode::Closed);
    assert_rejected(&mut catalog, close(), "LAST_ADMINISTRATOR", "no enabled administrator");
    assert_rejected(
        &mut catalog,
        Op::SetAccessMode(0),
        "BAD_SETTINGS",
        "unknown access mode",
    );
    catalog.apply_ok(Op::CreateUser(admin("anna", "anna01")));
    catalog.apply_ok(Op::CreateUser(v1::User {
        credentials: vec![key("bill01")],
        ..user("billing")
    }));
    for (user, id) in [
        ("anonymous", ""),
        ("billing", "bill01"),
        ("anna", "gone01"),
        ("eu/anna", "anna01"),
    ] {
        catalog.by = actor(user, id);
        assert_rejected(&mut catalog, close(), "LAST_ADMINISTRATOR", "only an administrator");
    }
    catalog.by = actor("anna", "anna01");
    assert_eq!(changed(catalog.apply(close())).previous_mode(), AccessMode::Open);
    let access = catalog.machine.access();
    assert_eq!(
        (access.mode(), access.mode_since_us()),
        (AccessMode::Closed, catalog.time_us)
    );
    catalog.apply_ok(set_mode(AccessMode::Open));
    assert!(catalog.machine.access().is_audited());
    catalog.apply_ok(Op::DeleteUser("anna".into()));
}

#[test]
fn closed_cluster_keeps_an_administrator() {
    let mut catalog = closed_catalog(1);
    // None of these users can take over: one is remote, one is disabled, and the key of the third expires.
    let mut expiring = admin("expiring", "soon01");
    expiring.credentials[0].expires_us = Some(catalog.time_us + 100);
    let remote = v1::User {
        roles: strings(&["admin"]),
        ..user("eu/anna")
    };
    let disabled = v1::User {
        disabled: true,
        ..admin("disabled", "off001")
    };
    for user in [expiring, remote, disabled] {
        catalog.apply_ok(Op::CreateUser(user));
    }
    assert_eq!(administrators(&catalog), ["anna", "expiring"]);
    catalog.time_us += 100;
    for op in [
        Op::DeleteUser("anna".into()),
        update("anna", |u| u.disabled = Some(true)),
        update("anna", |u| u.remove_roles = strings(&["admin"])),
        update("anna", |u| u.remove_credentials = strings(&["anna01"])),
    ] {
        assert_rejected(&mut catalog, op, "LAST_ADMINISTRATOR", "\"anna\" is the only");
    }
    catalog.apply_ok(update("anna", |u| {
        (u.remove_credentials, u.add_credentials) = (strings(&["anna01"]), vec![key("anna02")]);
    }));
    catalog.apply_ok(update("disabled", |u| u.disabled = Some(false)));
    catalog.apply_ok(Op::DeleteUser("anna".into()));
    assert_eq!(administrators(&catalog), ["disabled"]);
}

#[test]
fn one_entry_creates_a_closed_cluster() {
    let mut catalog = Catalog {
        machine: MetaMachine::new(),
        store: Store::new(false),
        time_us: 1_000,
        by: None,
    };
    let init = |cluster_version, admin| {
        Op::InitCluster(pb::InitCluster {
            cluster_id: "c".into(),
            cluster_version,
            admin: Some(admin),
            ..pb::InitCluster::default()
        })
    };
    assert_rejected(&mut catalog, init(2, key("admin1")), "UPGRADE_BLOCKED", "version 3");
    assert_rejected(&mut catalog, init(3, certificate("admin")), "BAD_USER", "API key");
    catalog.apply_ok(init(3, key("admin1")));
    assert_eq!(catalog.machine.access().mode(), AccessMode::Closed);
    assert_eq!(administrators(&catalog), ["admin"]);
    assert_rejected(&mut catalog, Op::JoinNode(node(1)), "NODE_TOO_OLD", "version 3");

    catalog.apply_ok(init(3, key("admin2")));
    assert!(catalog.machine.access().credential("admin2").is_none());
    let events: Vec<&str> = catalog.machine.audit().iter().map(|event| &*event.action).collect();
    assert_eq!(events, ["cluster.create"]);
}

#[test]
fn recovery_restores_an_administrator_but_not_a_revoked_key() {
    let mut catalog = closed_catalog(1);
    let has_key = |catalog: &Catalog, id| catalog.machine.access().credential(id).is_some();
    let recover = |id| Op::RecoverAdmin(key(id));
    assert_rejected(&mut catalog, recover("anna01"), "CREDENTIAL_TAKEN", "\"anna\"");
    catalog.apply_ok(recover("first1"));
    assert_eq!(administrators(&catalog), ["admin", "anna"]);

    // A full list of credentials loses its oldest entry.
    let spare = (1..CREDENTIALS_MAX).map(|n| key(&format!("key{n:03}"))).collect();
    catalog.apply_ok(update("admin", |u| u.add_credentials = spare));
    catalog.apply_ok(recover("second"));
    assert!(has_key(&catalog, "second") && has_key(&catalog, "key001") && !has_key(&catalog, "first1"));

    catalog.apply_ok(update("admin", |u| u.remove_credentials = strings(&["second"])));
    let revision = catalog.machine.revision();
    catalog.apply_ok(recover("second"));
    assert_eq!(catalog.machine.revision(), revision);

    // Enabling a disabled user must not bring its old keys back.
    catalog.apply_ok(update("admin", |u| u.disabled = Some(true)));
    catalog.apply_ok(recover("third1"));
    assert_eq!(administrators(&catalog), ["admin", "anna"]);
    assert!(has_key(&catalog, "third1") && !has_key(&catalog, "key001"));
    assert_eq!(catalog.machine.access().mode(), AccessMode::Closed);
}
