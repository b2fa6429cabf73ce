//! Grants that name consumers, and the action `backup`.

use mainstem::machine::meta::{Resource, Route};
use mainstem::model::access::NamePattern;
use mainstem::protocol::feature::Feature;
use mainstem_core::wire::access::{Consumers, GrantError, GrantSet, grant_command, normalise_grant};
use mainstem_core::wire::v1::Action::{Backup, Consume, Manage, Publish, Read};
use mainstem_core::wire::v1::RemoteRight;

use super::carried::link;
use super::*;

fn consume(stream: &str) -> v1::Grant {
    grant(&[Consume], stream, &[">"])
}

fn backup() -> v1::Grant {
    v1::Grant {
        namespace: "*".into(),
        ..grant(&[Backup], "*", &[">"])
    }
}

fn carry(catalog: &Catalog, grants: Vec<v1::Grant>) -> Op {
    Op::CarryUsers(pb::CarryUsers {
        cluster: "eu".into(),
        base_revision: catalog.machine.access().carried_revision("eu"),
        stored: vec![v1::User {
            grants,
            ..user("eu/shop")
        }],
        ..pb::CarryUsers::default()
    })
}

#[test]
fn narrow_grants_are_validated() {
    for stream in ["payments/fraud", "pay*/com.acme.*", "*/*"] {
        assert_eq!(normalise_grant(&consume(stream)), Ok(consume(stream)));
        // Release e73d651a parses the whole text as one pattern, so it rejects the grant instead of widening it.
        NamePattern::parse(stream).unwrap_err();
    }
    for stream in ["payments/", "/fraud", "payments/a*b", "payments/a b"] {
        assert!(
            matches!(normalise_grant(&consume(stream)), Err(GrantError::Stream(_))),
            "{stream}"
        );
    }
    for action in [Publish, Read] {
        let mixed = grant(&[action, Consume], "payments/fraud", &[">"]);
        assert_eq!(normalise_grant(&mixed), Err(GrantError::NotForConsumers));
    }
    for stream in ["payments", "*/*"] {
        let limited = v1::Grant {
            stream: stream.into(),
            ..backup()
        };
        assert_eq!(normalise_grant(&limited), Err(GrantError::NotClusterWide("backup")));
    }
    assert_eq!(
        grant_command("nightly", true, &backup()),
        "mainstem grant nightly backup"
    );
}

#[test]
fn consumer_cannot_be_revoked_from_a_wider_grant() {
    let set = |streams: &[&str]| GrantSet::parse(&Vec::from_iter(streams.iter().copied().map(consume))).unwrap();
    for wider in ["payments", "payments/f*"] {
        let held = set(&[wider, "payments/fraud"]);
        let error = held.clone().remove(&set(&["payments/fraud"])).unwrap_err().to_string();
        assert!(
            error.contains(&format!("broader grant of consume on default/{wider} ")),
            "{error}"
        );
        let mut rest = held;
        rest.remove(&set(&[wider])).unwrap();
        assert_eq!(rest.to_proto(), [consume("payments/fraud")]);
    }
}

#[test]
fn narrow_grants_need_their_cluster_version() {
    let mut catalog = Catalog::new(1);
    catalog.upgrade(Feature::NarrowGrants.version() - 1);
    for grants in [vec![consume("payments/fraud")], vec![backup()]] {
        let role = v1::Role {
            name: "team".into(),
            grants: grants.clone(),
            built_in: false,
        };
        let role_update = v1::UpdateRoleRequest {
            name: "team".into(),
            add_grants: grants.clone(),
            ..v1::UpdateRoleRequest::default()
        };
        for op in [
            Op::CreateUser(v1::User {
                grants: grants.clone(),
                ..user("shop")
            }),
            update("shop", |change| change.add_grants.clone_from(&grants)),
            update("shop", |change| change.remove_grants.clone_from(&grants)),
            Op::CreateRole(role),
            Op::UpdateRole(role_update),
            carry(&catalog, grants.clone()),
        ] {
            assert_rejected(&mut catalog, op, "UPGRADE_BLOCKED", "cluster version");
        }
    }
}

#[test]
fn carried_grant_keeps_its_consumers_and_loses_backup() {
    let mut catalog = Catalog::new(1);
    catalog.upgrade(Feature::NarrowGrants.version());
    catalog.apply_ok(link(&[RemoteRight::Read, RemoteRight::Admin]));
    let narrow = |stream| grant(&[Consume, Manage], stream, &[">"]);
    catalog.apply_ok(carry(&catalog, vec![narrow("ord*/fraud"), backup()]));
    let access = catalog.machine.access();
    let orders = Resource::Stream("default", "orders");
    for route in [Route::Direct, Route::FromHome] {
        let shop = access.account("eu/shop", route).unwrap();
        let wanted = [
            Consumers::One("fraud"),
            Consumers::Any,
            Consumers::One("ledger"),
            Consumers::All,
        ];
        for action in [Consume, Manage] {
            let found = wanted.map(|consumers| shop.grants_for(access, action, orders, consumers).count());
            assert_eq!(found, [1, 1, 0, 0]);
        }
        for resource in [orders, Resource::Cluster] {
            assert_eq!(shop.grants(access, Backup, resource).count(), 0);
        }
    }
    // `region adopt` and backups copy this description.
    assert_eq!(
        access.effective_user("eu/shop").unwrap().grants,
        [narrow("orders*/fraud")]
    );
}
