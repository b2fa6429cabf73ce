//! Users, roles, credentials and namespace quotas.

use std::assert_matches;
use std::collections::BTreeSet;

use mainstem::model::limits::{CREDENTIALS_MAX, GRANTS_MAX, REQUESTS_MAX, USERS_MAX};
use mainstem_core::wire::v1::Action::{Observe, Publish, Read};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::support::catalog::load;

fn billing() -> v1::User {
    v1::User {
        roles: strings(&["observer"]),
        grants: vec![grant(&[Read], "orders", &[">"])],
        credentials: vec![key("bill01"), certificate("billing.example.com")],
        ..user("billing")
    }
}

fn role(name: &str, grants: Vec<v1::Grant>) -> v1::Role {
    v1::Role {
        name: name.into(),
        grants,
        built_in: false,
    }
}

fn set_quota(namespace: &str, streams: u32) -> Op {
    Op::SetNamespaceQuota(v1::NamespaceQuota {
        namespace: namespace.into(),
        streams,
        bytes: 0,
    })
}

#[test]
fn user_is_found_by_each_credential_until_it_is_removed() {
    let mut catalog = catalog(1);
    let created = changed(catalog.apply(Op::CreateUser(billing())));
    let response = created.user.as_ref().unwrap();
    assert_eq!(response.credentials[0].kind, Some(Kind::KeySha256(Default::default())));
    let before = catalog.machine.access().clone();
    assert_eq!(created.revision, before.revision());
    let (owner, stored) = before.credential("bill01").unwrap();
    assert_eq!((owner.name(), &stored.kind), ("billing", &key("bill01").kind));
    assert!(
        before
            .grants_of(owner)
            .any(|grant| grant.allows(Observe, "shop", "any"))
    );
    let certificate_id = before.certificate("billing.example.com").unwrap().1.id.clone();

    catalog.apply_ok(update("billing", |u| u.remove_credentials = vec![certificate_id]));
    assert!(catalog.machine.access().certificate("billing.example.com").is_none());
    assert!(catalog.machine.access().credential("bill01").is_some());
    catalog.apply_ok(Op::DeleteUser("billing".into()));
    assert!(catalog.machine.access().credential("bill01").is_none());
    assert!(catalog.machine.access().revision() > before.revision());
    assert!(
        before.certificate("billing.example.com").is_some(),
        "a snapshot never changes"
    );
}

#[test]
fn repeated_commands_change_nothing() {
    let mut catalog = catalog(1);
    catalog.apply_ok(Op::CreateUser(billing()));
    let revision = catalog.machine.revision();
    assert!(changed(catalog.apply(Op::CreateUser(billing()))).existed);
    catalog.apply_ok(update("billing", |u| {
        let user = billing();
        (u.add_roles, u.add_grants, u.add_credentials) = (user.roles, user.grants, user.credentials);
    }));
    assert_eq!(catalog.machine.revision(), revision);
    let differs = "differs in roles, grants, credentials";
    assert_rejected(&mut catalog, Op::CreateUser(user("billing")), "USER_DIFFERS", differs);

    // A retry gets the first response, and does not undo the changes since then.
    let delete = || Op::DeleteUser("billing".into());
    let first = catalog.request("delete", delete());
    catalog.apply_ok(Op::CreateUser(user("billing")));
    assert_eq!(catalog.request("delete", delete()), first);
    assert!(catalog.machine.access().user("billing").is_some());
    let reused = catalog.request("delete", Op::DeleteUser("other".into()));
    assert!(matches!(
        reused,
        MetaOutcome::Rejected(MetaRejection::RequestIdReused { .. })
    ));
}

#[test]
fn stream_creations_do_not_fill_the_request_table() {
    let mut catalog = Catalog::new(1);
    catalog.upgrade(4);
    for n in 1..REQUESTS_MAX {
        catalog.apply_unchecked(&n.to_string(), Op::TrimAudit(0));
    }
    for (id, name) in [(1, "a"), (2, "b")] {
        let created = catalog.apply_unchecked(name, Op::CreateStream(create_stream(id, "shop", name)));
        assert_matches!(created, MetaOutcome::StreamCreated(_));
    }
    changed(catalog.apply_unchecked("last", Op::CreateUser(billing())));
    let excess = catalog.apply_unchecked("excess", Op::CreateUser(user("other")));
    assert_eq!(excess, MetaOutcome::Rejected(MetaRejection::RequestsFull));
}

#[test]
fn full_request_table_does_not_block_a_revocation() {
    let mut catalog = catalog(1);
    // Before cluster version 4, a stream does not raise the limit.
    catalog.apply_ok(Op::CreateStream(create_stream(1, "shop", "orders")));
    catalog.apply_ok(Op::CreateUser(billing()));
    for n in 0..REQUESTS_MAX {
        catalog.apply_unchecked(&n.to_string(), Op::TrimAudit(0));
    }
    let created = catalog.apply_unchecked("create", Op::CreateUser(user("other")));
    assert_eq!(created, MetaOutcome::Rejected(MetaRejection::RequestsFull));
    let revoke = update("billing", |u| u.remove_credentials = strings(&["bill01"]));
    changed(catalog.apply_unchecked("revoke", revoke));
    assert!(catalog.machine.access().credential("bill01").is_none());
}

#[test]
fn invalid_updates_are_rejected_as_a_whole() {
    let mut catalog = catalog(1);
    catalog.apply_ok(Op::CreateUser(billing()));
    catalog.apply_ok(Op::CreateUser(user("other")));
    let secret = api_key("bill01").expose().to_owned();
    let add = |name, credential| update(name, |u| u.add_credentials = vec![credential]);
    let with_hash = |bytes: usize| v1::Credential {
        kind: Some(Kind::KeySha256(vec![1; bytes].into())),
        ..key("bill01")
    };
    let expired = v1::Credential {
        expires_us: Some(1),
        ..key("old001")
    };
    let revoke = |grant| update("billing", |u| (u.disabled, u.remove_grants) = (Some(true), vec![grant]));
    let give = |name, role| update(name, |u| u.add_roles = strings(&[role]));
    let revoke_key = |id| update("billing", |u| u.remove_credentials = strings(&[id]));
    for (op, reason, text) in [
        (add("other", key("bill01")), "CREDENTIAL_TAKEN", "\"billing\""),
        (
            add("other", certificate("billing.example.com")),
            "CREDENTIAL_TAKEN",
            "certificate name",
        ),
        (add("billing", with_hash(32)), "CREDENTIAL_TAKEN", "key ID bill01"),
        (add("billing", with_hash(0)), "BAD_USER", "a SHA-256 has 32"),
        (add("billing", expired), "BAD_USER", "in the past"),
        (add("billing", certificate("")), "BAD_USER", "is empty"),
        (add("billing", certificate(&secret)), "BAD_USER", "contains an API key"),
        (add("anonymous", key("anon01")), "BAD_USER", "cannot have credentials"),
        (add("eu/billing", key("euro01")), "BAD_USER", "authenticates in cluster"),
        (add("missing", key("miss01")), "USER_NOT_FOUND", "missing"),
        (give("anonymous", "admin"), "BAD_USER", "admin"),
        (give("eu/anonymous", "admin"), "BAD_USER", "admin"),
        (give("billing", "missing"), "ROLE_NOT_FOUND", "missing"),
        (
            update("other", |u| u.remove_roles = strings(&["admin"])),
            "NOT_GRANTED",
            "admin",
        ),
        (
            revoke(grant(&[Publish], "orders", &[">"])),
            "NOT_GRANTED",
            "no grant of publish",
        ),
        (
            revoke(grant(&[Observe], "orders", &[">"])),
            "NOT_GRANTED",
            "role \"observer\"",
        ),
        (
            revoke(grant(&[Read], "orders", &["eu.>"])),
            "BAD_GRANT",
            "broader grant",
        ),
        (revoke_key("nokey1"), "CREDENTIAL_NOT_FOUND", "nokey1"),
        (revoke_key(&secret), "BAD_USER", "invalid credential ID"),
        (Op::DeleteUser(secret.clone()), "BAD_USER", "API key"),
    ] {
        let rejection = assert_rejected(&mut catalog, op, reason, text);
        assert!(!rejection.to_string().contains(&secret));
    }
}

#[test]
fn limits_count_merged_grants_and_never_block_a_removal() {
    let mut catalog = catalog(1);
    let on = |actions: &[Action], n: usize| grant(actions, &format!("s{n}"), &["a", "b"]);
    catalog.apply_ok(Op::CreateUser(v1::User {
        grants: (0..GRANTS_MAX)
            .flat_map(|n| [on(&[Read], n), on(&[Publish], n)])
            .collect(),
        credentials: (0..CREDENTIALS_MAX).map(|n| key(&format!("key{n:03}"))).collect(),
        ..user("full")
    }));
    catalog.apply_ok(update("full", |u| u.add_grants = vec![on(&[Observe], 0)]));
    let another = update("full", |u| u.add_grants = vec![on(&[Read], GRANTS_MAX)]);
    assert_rejected(&mut catalog, another, "BAD_GRANT", "at most 128 grants");
    catalog.apply_ok(update("full", |u| u.remove_grants = vec![grant(&[Read], "s1", &["a"])]));

    let add = update("full", |u| u.add_credentials = vec![key("next01")]);
    assert_rejected(&mut catalog, add, "BAD_USER", "at most 16 credentials");
    catalog.apply_ok(update("full", |u| {
        (u.remove_credentials, u.add_credentials) = (strings(&["key000"]), vec![key("next01")]);
    }));
}

#[test]
fn role_changes_reach_its_users() {
    let mut catalog = catalog(1);
    let readers = role("readers", vec![grant(&[Read], "orders", &[">"])]);
    catalog.apply_ok(Op::CreateRole(readers.clone()));
    assert!(changed(catalog.apply(Op::CreateRole(readers.clone()))).existed);
    assert_rejected(
        &mut catalog,
        Op::CreateRole(role("readers", vec![])),
        "ROLE_DIFFERS",
        "readers",
    );
    catalog.apply_ok(Op::CreateUser(v1::User {
        roles: strings(&["readers"]),
        ..user("billing")
    }));
    catalog.apply_ok(Op::UpdateRole(v1::UpdateRoleRequest {
        name: "readers".into(),
        add_grants: vec![grant(&[Read], "invoices", &[">"])],
        remove_grants: readers.grants,
        ..v1::UpdateRoleRequest::default()
    }));
    let access = catalog.machine.access().clone();
    let grants: Vec<_> = access
        .grants_of(access.user("billing").unwrap())
        .map(ToString::to_string)
        .collect();
    assert_eq!(grants, ["read on default/invoices"]);
    let roles: Vec<&str> = access.roles_after("admin").map(|role| &*role.record.name).collect();
    assert_eq!(roles, ["observer", "operator", "readers"]);

    assert_rejected(&mut catalog, Op::DeleteRole("readers".into()), "ROLE_IN_USE", "billing");
    assert_rejected(&mut catalog, Op::DeleteRole("admin".into()), "BAD_USER", "built in");
    assert_rejected(
        &mut catalog,
        Op::CreateRole(role("admin", vec![])),
        "BAD_USER",
        "built in",
    );
    catalog.apply_ok(update("billing", |u| u.remove_roles = strings(&["readers"])));
    catalog.apply_ok(Op::DeleteRole("readers".into()));
    assert_rejected(
        &mut catalog,
        Op::DeleteRole("readers".into()),
        "ROLE_NOT_FOUND",
        "readers",
    );
}

#[test]
fn users_stay_sorted_up_to_the_limit() {
    let mut rng = StdRng::seed_from_u64(seed());
    let (mut catalog, mut names) = (catalog(1), BTreeSet::new());
    while names.len() < USERS_MAX {
        let name = format!("u{}", rng.random::<u32>());
        changed(catalog.apply_unchecked("", Op::CreateUser(user(&name))));
        names.insert(name);
    }
    let refused = catalog.apply_unchecked("", Op::CreateUser(user("extra")));
    assert!(matches!(refused, MetaOutcome::Rejected(MetaRejection::TooMany { .. })));
    let full = catalog.machine.access().clone();
    names.retain(|name| {
        let stays = rng.random_ratio(1, 10);
        if !stays {
            changed(catalog.apply_unchecked("", Op::DeleteUser(name.clone())));
        }
        stays
    });
    let access = catalog.machine.access();
    assert_eq!(
        (full.users_after("").count(), access.user_count()),
        (USERS_MAX, names.len())
    );
    for start in full
        .users_after("")
        .step_by(37)
        .map(|user| user.name())
        .chain(["", "z"])
    {
        let expected = names.iter().filter(|name| name.as_str() > start).take(70);
        assert!(
            access.users_after(start).take(70).map(|user| user.name()).eq(expected),
            "{start}"
        );
        assert_eq!(access.user(start).is_some(), names.contains(start));
    }
    assert_eq!(load(&catalog.store).access(), access);
}

#[test]
fn stream_quota_applies_to_creation_mirrors_and_undelete() {
    let mut catalog = catalog(1);
    catalog.apply_ok(set_quota("", 1));
    catalog.apply_ok(Op::CreateStream(create_stream(1, "default", "a")));
    catalog.apply_ok(Op::CreateStream(create_stream(2, "default", "a")));
    catalog.apply_ok(Op::CreateStream(create_stream(3, "other", "b")));
    let second = create_stream(4, "default", "b");
    let mirror = pb::CreateStream {
        copy: Some(pb::StreamCopy {
            role: pb::CopyRole::Mirror.into(),
            ..pb::StreamCopy::default()
        }),
        ..second.clone()
    };
    for create in [second.clone(), mirror] {
        assert_rejected(
            &mut catalog,
            Op::CreateStream(create),
            "QUOTA_EXCEEDED",
            "stream quota (1)",
        );
    }
    catalog.apply_ok(remove_stream("default", "a"));
    catalog.apply_ok(Op::CreateStream(second));
    let undelete = Op::UndeleteStream(pb::UndeleteStream {
        namespace: "default".into(),
        name: "a".into(),
        stream_id: None,
    });
    assert_rejected(&mut catalog, undelete.clone(), "QUOTA_EXCEEDED", "\"default\"");
    catalog.apply_ok(set_quota("default", 0));
    assert_eq!(catalog.machine.access().quotas().count(), 0);
    catalog.apply_ok(undelete);
    assert_rejected(
        &mut catalog,
        set_quota("mainstem.system", 1),
        "BAD_SETTINGS",
        "cannot have",
    );
    assert_rejected(&mut catalog, set_quota("*", 1), "BAD_SETTINGS", "namespace");
}
