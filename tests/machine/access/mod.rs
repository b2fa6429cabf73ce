//! Tests of access control in the catalog: keys, grants, users, roles, quotas and auditing.

mod audit;
mod audit_stream;
mod carried;
mod grants;
mod issuers;
mod keys;
mod modes;
mod narrow;
mod users;

use std::sync::Arc;

use mainstem::machine::{MetaOutcome, MetaRejection};
use mainstem::model::StreamId;
use mainstem::model::access::ApiKey;
use mainstem_core::wire::internal::v1::{self as pb, meta_command::Op};
use mainstem_core::wire::spec::normalise;
use mainstem_core::wire::v1::{self, AccessMode, Action, credential::Kind};
use proptest::test_runner::{Config, RngSeed};

use crate::support::catalog::Catalog;

/// Returns the seed in `SEED`, or a fixed one, and prints it.
fn seed() -> u64 {
    let seed = std::env::var("SEED").map_or(1, |seed| seed.parse().unwrap());
    println!("SEED={seed}");
    seed
}

fn seeded(cases: u32) -> Config {
    Config {
        cases,
        rng_seed: RngSeed::Fixed(seed()),
        failure_persistence: None,
        ..Config::default()
    }
}

/// Creates an open cluster at cluster version 3.
fn catalog(nodes: u64) -> Catalog {
    let mut catalog = Catalog::new(nodes);
    catalog.upgrade(3);
    catalog
}

/// Creates a closed cluster. Its later commands come from the administrator `anna`, whose key has the ID `anna01`.
fn closed_catalog(nodes: u64) -> Catalog {
    let mut catalog = catalog(nodes);
    catalog.apply_ok(Op::CreateUser(admin("anna", "anna01")));
    catalog.by = actor("anna", "anna01");
    catalog.apply_ok(set_mode(AccessMode::Closed));
    catalog
}

fn actor(user: &str, credential_id: &str) -> Option<pb::Actor> {
    Some(pb::Actor {
        user: user.into(),
        credential_id: credential_id.into(),
        ..pb::Actor::default()
    })
}

fn api_key(id: &str) -> ApiKey {
    ApiKey::parse(&format!("mst_{id}_{}", "x".repeat(43))).unwrap()
}

fn key(id: &str) -> v1::Credential {
    v1::Credential::from(&api_key(id))
}

fn certificate(name: &str) -> v1::Credential {
    v1::Credential {
        kind: Some(Kind::CertificateName(name.into())),
        ..v1::Credential::default()
    }
}

fn strings(texts: &[&str]) -> Vec<String> {
    texts.iter().map(ToString::to_string).collect()
}

fn grant(actions: &[Action], stream: &str, subjects: &[&str]) -> v1::Grant {
    v1::Grant {
        actions: actions.iter().map(|action| i32::from(*action)).collect(),
        namespace: "default".into(),
        stream: stream.into(),
        subjects: strings(subjects),
    }
}

fn user(name: &str) -> v1::User {
    v1::User {
        name: name.into(),
        ..v1::User::default()
    }
}

fn admin(name: &str, key_id: &str) -> v1::User {
    v1::User {
        roles: strings(&["admin"]),
        credentials: vec![key(key_id)],
        ..user(name)
    }
}

fn update(name: &str, change: impl FnOnce(&mut v1::UpdateUserRequest)) -> Op {
    let mut update = v1::UpdateUserRequest {
        name: name.into(),
        ..v1::UpdateUserRequest::default()
    };
    change(&mut update);
    Op::UpdateUser(update)
}

fn set_mode(mode: AccessMode) -> Op {
    Op::SetAccessMode(mode.into())
}

fn create_stream(id: u128, namespace: &str, name: &str) -> pb::CreateStream {
    let spec = normalise(&v1::StreamSpec {
        namespace: namespace.into(),
        name: name.into(),
        ..v1::StreamSpec::default()
    });
    pb::CreateStream {
        stream_id: StreamId::new(id).to_string(),
        spec: Some(spec.unwrap()),
        ..pb::CreateStream::default()
    }
}

fn remove_stream(namespace: &str, name: &str) -> Op {
    Op::RemoveStream(pb::RemoveStream {
        namespace: namespace.into(),
        name: name.into(),
        grace_us: 1_000_000,
        ..pb::RemoveStream::default()
    })
}

fn changed(outcome: MetaOutcome) -> Arc<pb::AccessChange> {
    match outcome {
        MetaOutcome::AccessChanged(change) => change,
        other => panic!("{other:?}"),
    }
}

/// Asserts that a command is rejected with `reason`, and that the message contains `text`.
#[track_caller]
fn assert_rejected(catalog: &mut Catalog, op: Op, reason: &str, text: &str) -> MetaRejection {
    let before = catalog.store.0.borrow().meta.clone();
    let rejection = catalog.apply_rejected(op);
    assert_eq!(rejection.reason().word, reason, "{rejection}");
    assert!(rejection.to_string().contains(text), "{rejection}");
    assert!(catalog.store.0.borrow().meta == before, "the command wrote a record");
    rejection
}
