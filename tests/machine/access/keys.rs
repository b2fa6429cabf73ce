//! API keys, names and name patterns.

use std::collections::BTreeSet;

use mainstem::model::access::{
    ApiKey, KEY_LENGTH, KeyError, NameError, NamePattern, SYSTEM_NAMESPACE, check_role_name, check_user_name,
    contains_key, is_key_id,
};
use proptest::prelude::*;

use super::{api_key, seeded};

const KEY: &str = "mst_[a-z0-9]{6}_[A-Za-z0-9_-]{43}";

#[test]
fn generated_keys_are_distinct_and_parse() {
    let keys: Vec<ApiKey> = (0..100).map(|_| ApiKey::generate()).collect();
    for key in &keys {
        assert_eq!(ApiKey::parse(key.expose()).as_ref(), Ok(key));
        assert!(is_key_id(key.id()));
    }
    let secrets: BTreeSet<&str> = keys.iter().map(|key| &key.expose()[11..]).collect();
    assert_eq!(secrets.len(), keys.len());
}

#[test]
fn hash_covers_the_whole_key() {
    let hex: String = api_key("abc123").sha256().map(|byte| format!("{byte:02x}")).concat();
    assert_eq!(hex, "2b576d10a9863d0fefcd312307f3d70b87b14bee4727a8d291eea79dd15627f6");
}

#[test]
fn invalid_keys_report_the_cause() {
    let key = api_key("abc123").expose().to_owned();
    for (text, error) in [
        (" \n".to_owned(), KeyError::Empty),
        (format!("Bearer {key}"), KeyError::Prefix),
        (key[..20].to_owned(), KeyError::Length { found: 20 }),
        (format!("{key}\n{key}"), KeyError::Length { found: 109 }),
        (key.replace("abc", "aBc"), KeyError::Character { position: 6 }),
        (key.replace("3_", "3-"), KeyError::Character { position: 11 }),
        (key.replacen('x', "é", 1), KeyError::Character { position: 12 }),
    ] {
        assert_eq!(ApiKey::parse(&text), Err(error), "{text}");
    }
}

#[test]
fn invalid_names_report_the_cause() {
    for name in ["a", "anna@example.com", "eu/billing", "eu-1.prod/a_b", &"x".repeat(64)] {
        assert_eq!(check_user_name(name), Ok(()), "{name}");
    }
    for name in ["", "/a", "a/", "a/b/c", "-a", "a b", "é", "role:x", &"x".repeat(65)] {
        assert!(check_user_name(name).is_err(), "{name}");
    }
    assert_eq!(check_user_name(api_key("abc123").expose()), Err(NameError::IsKey));
    assert!(check_role_name("readers").is_ok() && check_role_name("eu/readers").is_err());
    assert_eq!(NamePattern::parse(""), Err(NameError::Empty));
    for pattern in ["**", "*a", "a*b"] {
        assert_eq!(NamePattern::parse(pattern), Err(NameError::Wildcard), "{pattern}");
    }
}

#[test]
fn only_the_exact_name_matches_the_system_namespace() {
    let matches = |pattern| NamePattern::parse_namespace(pattern).unwrap().matches(SYSTEM_NAMESPACE);
    assert!(matches(SYSTEM_NAMESPACE));
    assert!(!matches("*") && !matches("main*") && !matches("mainstem*"));
    assert!(NamePattern::parse_namespace("mainstem.*").is_err());
    assert!(NamePattern::parse(SYSTEM_NAMESPACE).is_err(), "it is not a stream name");
}

#[test]
fn pattern_relations_agree_with_enumeration() {
    let patterns = ["*", "a", "b", "a*", "b*", "ab", "ab*", "aa*"].map(|text| NamePattern::parse(text).unwrap());
    let names = ["a", "b", "q", "aa", "ab", "aq", "bq", "aaq", "abq"];
    for one in &patterns {
        for other in &patterns {
            let covers = names.iter().all(|name| !other.matches(name) || one.matches(name));
            let overlaps = names.iter().any(|name| other.matches(name) && one.matches(name));
            assert_eq!(
                (one.covers(other), one.overlaps(other)),
                (covers, overlaps),
                "{one} {other}"
            );
        }
    }
}

proptest! {
    #![proptest_config(seeded(300))]

    #[test]
    fn key_parses_with_padding_and_is_never_printed(text in KEY, before in "\u{feff}?[ \t]{0,2}", after in "[ \r\n]{0,3}") {
        let key = ApiKey::parse(&format!("{before}{text}{after}")).unwrap();
        prop_assert_eq!((key.expose(), key.id()), (text.as_str(), &text[4..10]));
        let printed = format!("{key:?}");
        prop_assert!(!printed.contains(&text[11..]));
        let sentence = format!("é mst_{text}.");
        prop_assert!(contains_key(&sentence));
    }

    #[test]
    fn changed_key_is_rejected_or_has_another_hash(text in KEY, at in 0..KEY_LENGTH, replacement in "\\PC{0,2}") {
        let changed = format!("{}{replacement}{}", &text[..at], &text[at + 1..]);
        match ApiKey::parse(&changed) {
            Ok(key) if key.expose() == text => prop_assert!(changed.contains(&text)),
            Ok(key) => prop_assert_ne!(key.sha256(), ApiKey::parse(&text).unwrap().sha256()),
            Err(error) => {
                let message = format!("{error} {error:?}");
                prop_assert!(!message.contains(&text[11..27]) && !message.contains(&text[38..]));
            }
        }
        // The search must not split a multi-byte character.
        prop_assert!(contains_key(&changed) || ApiKey::parse(&changed).is_err());
    }
}
