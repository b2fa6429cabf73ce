//! Validating, merging and removing grants.

use std::collections::BTreeSet;

use mainstem_core::wire::access::{
    Grant, GrantError, GrantSet, RevokeError, grant_command, normalise_grant, role_command,
};
use mainstem_core::wire::v1;
use mainstem_core::wire::v1::Action::{self, Consume, Operate, Publish, Read};
use proptest::prelude::*;

use super::{api_key, grant, seeded};

fn set(grants: &[v1::Grant]) -> GrantSet {
    GrantSet::parse(grants).unwrap()
}

fn after_removal(held: &[v1::Grant], removed: v1::Grant) -> Result<Vec<v1::Grant>, RevokeError> {
    let mut grants = set(held);
    grants.remove(&set(&[removed])).map(|()| grants.to_proto())
}

#[test]
fn grant_is_normalised() {
    let untidy = v1::Grant {
        namespace: String::new(),
        ..grant(&[Read, Publish, Read], "orders", &["b", "a.x", "a.>", "b"])
    };
    assert_eq!(
        normalise_grant(&untidy),
        Ok(grant(&[Publish, Read], "orders", &["a.>", "b"]))
    );
}

#[test]
fn empty_fields_never_mean_everything() {
    let error = |grant: v1::Grant| normalise_grant(&grant).unwrap_err();
    assert_eq!(error(grant(&[], "orders", &[">"])), GrantError::NoAction);
    assert_eq!(
        error(grant(&[Action::Unspecified], "a", &[">"])),
        GrantError::UnknownAction(0)
    );
    assert!(matches!(error(grant(&[Read], "", &[">"])), GrantError::Stream(_)));
    assert_eq!(error(grant(&[Read], "orders", &[])), GrantError::NoSubject);
    assert!(matches!(
        error(grant(&[Read], "a", &["a", ""])),
        GrantError::Subject { position: 2, .. }
    ));
    assert_eq!(
        error(grant(&[Operate], "*", &[">"])),
        GrantError::NotClusterWide("operate")
    );
    assert_eq!(
        error(grant(&[Read], "a", &[api_key("abc123").expose()])),
        GrantError::SubjectIsKey
    );
}

#[test]
fn grants_on_one_stream_are_merged() {
    let merged = set(&[
        grant(&[Read], "orders", &["eu.>"]),
        grant(&[Publish], "orders", &["us.>", "eu.paris"]),
        grant(&[Publish], "orders", &["eu.>"]),
        grant(&[Read], "orders", &["us.>"]),
        grant(&[Consume], "orders", &[">"]),
        grant(&[Read], "*", &[">"]),
    ]);
    let expected = [
        grant(&[Read], "*", &[">"]),
        grant(&[Publish, Read], "orders", &["eu.>", "us.>"]),
        grant(&[Consume], "orders", &[">"]),
    ];
    assert_eq!(merged.to_proto(), expected);
}

#[test]
fn removal_splits_a_grant() {
    let held = [grant(&[Publish, Read], "orders", &["eu.>", "us.>"])];
    let publish = grant(&[Publish], "orders", &["eu.>", "us.>"]);
    assert_eq!(
        after_removal(&held, grant(&[Read], "orders", &["eu.>"])),
        Ok(vec![publish.clone(), grant(&[Read], "orders", &["us.>"])])
    );
    assert_eq!(
        after_removal(&held, grant(&[Read], "orders", &[">"])),
        Ok(vec![publish])
    );
}

#[test]
fn removal_that_would_leave_access_is_an_error() {
    let message = |held: &[v1::Grant], removed| after_removal(held, removed).unwrap_err().to_string();
    let (europe, all) = (grant(&[Read], "orders", &["eu.>"]), grant(&[Read], "ord*", &[">"]));
    let held = std::slice::from_ref(&europe);
    let inside = message(held, grant(&[Read], "orders", &["eu.paris"]));
    assert!(
        inside.contains("broader grant of read on default/orders (subjects eu.>)"),
        "{inside}"
    );
    let overlapping = message(held, grant(&[Read], "orders", &["*.paris"]));
    assert!(overlapping.contains("overlaps the grant"), "{overlapping}");
    let missing = message(held, grant(&[Publish, Read], "orders", &[">"]));
    assert_eq!(missing, "there is no grant of publish on default/orders");
    let shadowed = message(&[europe.clone(), all.clone()], europe.clone());
    assert!(shadowed.contains("broader grant of read on default/ord*"), "{shadowed}");
    assert_eq!(after_removal(&[europe.clone(), all.clone()], all), Ok(vec![europe]));
}

#[test]
fn suggested_commands_are_quoted_for_a_shell() {
    let command = |user, exists, grant| grant_command(user, exists, &grant);
    assert_eq!(
        command("billing", true, grant(&[Read], "orders", &[">"])),
        "mainstem grant billing read orders"
    );
    let hostile = v1::Grant {
        namespace: "shop".into(),
        ..grant(&[Publish, Read], "-x*", &["a.$(id)';.>", "-b,c"])
    };
    assert_eq!(
        command("eu/billing", true, hostile),
        r#"mainstem grant eu/billing publish,read --subject 'a.$(id)'"';.>" --subject="-b\\,c" --namespace shop -- '-x*'"#
    );
    assert_eq!(
        command("anonymous", false, grant(&[Operate], "*", &[">"])),
        "mainstem user create anonymous --no-key && mainstem grant anonymous operate"
    );
    assert_eq!(
        role_command("anna", true, "admin"),
        "mainstem user edit anna --add-role admin"
    );
    assert_eq!(
        role_command("anna", false, "admin"),
        "mainstem user create anna --role admin"
    );
}

fn any_grant() -> impl Strategy<Value = v1::Grant> {
    let actions = prop::sample::subsequence(vec![Publish, Read], 1..=2);
    let stream = prop::sample::select(vec!["*", "a", "a*", "ab"]);
    let subjects = prop::sample::subsequence(vec![">", "a", "a.>", "a.*", "a.b", "*.b", "b.b", "*"], 1..=2);
    (actions, stream, subjects).prop_map(|(actions, stream, subjects)| grant(&actions, stream, &subjects))
}

/// Returns the requests that `grants` allow, out of a set that tells all generated grants apart.
fn allowed(grants: &[v1::Grant]) -> BTreeSet<(Action, &'static str, &'static str)> {
    let mut allowed = BTreeSet::new();
    for grant in grants {
        for subject in ["a", "q", "a.b", "a.q", "b.b", "q.b", "q.q", "a.b.q"] {
            let matches = |filter: &String| mainstem::model::Filter::parse(filter).unwrap().matches(subject);
            for stream in ["a", "ab", "aq", "q"] {
                if Grant::parse(grant).unwrap().applies_to("default", stream) && grant.subjects.iter().any(matches) {
                    allowed.extend(grant.actions().map(|action| (action, stream, subject)));
                }
            }
        }
    }
    allowed
}

proptest! {
    #![proptest_config(seeded(300))]

    #[test]
    fn merging_preserves_access_and_is_canonical(grants in prop::collection::vec(any_grant(), 0..8)) {
        let merged = set(&grants).to_proto();
        prop_assert_eq!(allowed(&merged), allowed(&grants));
        let reversed_twice: Vec<_> = grants.iter().chain(&grants).rev().cloned().collect();
        prop_assert_eq!(&set(&reversed_twice).to_proto(), &merged);
        prop_assert_eq!(&set(&merged).to_proto(), &merged);
    }

    #[test]
    fn removal_takes_only_what_it_names(
        mut held in prop::collection::vec(any_grant(), 0..4),
        removed in any_grant(),
        is_held in any::<bool>(),
    ) {
        if is_held {
            held.push(removed.clone());
        }
        let (before, named) = (allowed(&held), allowed(std::slice::from_ref(&removed)));
        match after_removal(&held, removed.clone()) {
            Ok(rest) => {
                let after = allowed(&rest);
                prop_assert!(after.is_subset(&before));
                prop_assert!(before.difference(&after).all(|request| named.contains(request)));
                prop_assert!(!named.is_subset(&after), "the removal had no effect");
                prop_assert!(after_removal(&rest, removed).is_err());
            }
            Err(RevokeError::InsideBroader { requested, broader }) => {
                let broader = allowed(&[broader.to_proto()]);
                prop_assert!(allowed(&[requested.to_proto()]).is_subset(&broader) && broader.is_subset(&before));
            }
            Err(RevokeError::NotGranted { .. } | RevokeError::Overlaps { .. }) => prop_assert!(!is_held),
        }
    }
}
