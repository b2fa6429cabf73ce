#![allow(clippy::unwrap_used)]

use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use prost::Message as _;
use ring::rand::SystemRandom;
use ring::signature::{Ed25519KeyPair, KeyPair as _};
use serde_json::{Value, json};

use super::cache::TokenCache;
use super::keys::{KeySetError, parse_key_set};
use super::login::check_id_token;
use super::{Token, TokenError, session};
use crate::ServiceError;
use crate::machine::MetaMachine;
use crate::machine::meta::AccessView;
use crate::machine::port::MetaKind;
use crate::wire::access::token_match_id;
use crate::wire::v1;

const URL: &str = "https://a.invalid";
const NOW_US: u64 = 1_000_000_000;
const HOUR_US: u64 = 3_600_000_000;
const SECRET: [u8; 32] = [1; 32];

fn encode(bytes: impl AsRef<[u8]>) -> String {
    URL_SAFE_NO_PAD.encode(bytes)
}

struct Signer(&'static str, Ed25519KeyPair);

impl Signer {
    fn new(id: &'static str) -> Self {
        let document = Ed25519KeyPair::generate_pkcs8(&SystemRandom::new()).unwrap();
        Self(id, Ed25519KeyPair::from_pkcs8(document.as_ref()).unwrap())
    }

    fn jwk(&self) -> Value {
        json!({"kty": "OKP", "crv": "Ed25519", "kid": self.0, "x": encode(self.1.public_key())})
    }

    /// Signs a valid token with these changes. `null` removes a claim.
    fn sign(&self, changes: Value) -> String {
        self.sign_with(json!({"alg": "EdDSA", "kid": self.0}), changes)
    }

    fn sign_with(&self, header: Value, changes: Value) -> String {
        let valid = json!({"iss": URL, "aud": ["other", "m"], "sub": "s", "iat": 990, "exp": 1_100});
        let mut claims = valid.as_object().unwrap().clone();
        claims.extend(changes.as_object().unwrap().clone());
        claims.retain(|_, value| !value.is_null());
        let message = format!(
            "{}.{}",
            encode(header.to_string()),
            encode(Value::from(claims).to_string())
        );
        format!("{message}.{}", encode(self.1.sign(message.as_bytes())))
    }
}

fn key_set(keys: &[Value]) -> Result<Vec<v1::SigningKey>, KeySetError> {
    parse_key_set(json!({ "keys": keys }).to_string().as_bytes())
}

fn issuer(name: &str, jwk: Value) -> v1::Issuer {
    v1::Issuer {
        name: name.into(),
        audiences: vec!["m".into()],
        state: Some(v1::IssuerState {
            url: URL.into(),
            keys: key_set(&[jwk]).unwrap(),
            ..v1::IssuerState::default()
        }),
        ..v1::Issuer::default()
    }
}

/// Returns rules with these issuers, and with users that have one token match each.
fn rules(issuers: &[v1::Issuer], users: &[(&str, &str)]) -> Arc<AccessView> {
    let mut records = Vec::from_iter(issuers.iter().map(|issuer| (MetaKind::Issuer, issuer.encode_to_vec())));
    for (name, text) in users {
        let token: v1::TokenMatch = text.parse().unwrap();
        let credential = v1::Credential {
            id: token_match_id(&token),
            kind: Some(v1::credential::Kind::Token(token)),
            ..v1::Credential::default()
        };
        let user = v1::User {
            name: (*name).into(),
            credentials: vec![credential],
            ..v1::User::default()
        };
        records.push((MetaKind::User, user.encode_to_vec()));
    }
    let records = records
        .iter()
        .map(|(kind, bytes)| (*kind, &b"key"[..], bytes.as_slice()));
    MetaMachine::load(records).unwrap().access().clone()
}

fn user_of(access: &Arc<AccessView>, text: &str) -> Result<String, TokenError> {
    Ok(Token::verify(access, URL, text, NOW_US)?.select(access)?.user.clone())
}

#[test]
fn invalid_token_is_rejected_with_its_reason() {
    let (signer, stranger) = (Signer::new("k"), Signer::new("k"));
    let access = rules(&[issuer("a", signer.jwk())], &[("shop", "a:sub=s")]);
    let valid = signer.sign(json!({}));
    assert_eq!(user_of(&access, &valid).unwrap(), "shop");
    let unsigned = signer.sign_with(json!({"alg": "none"}), json!({}));
    let own_key = json!({"alg": "EdDSA", "jwk": stranger.jwk(), "jku": "https://b.invalid"});
    for (token, reason) in [
        (signer.sign(json!({"aud": "other"})), "audience is \"other\""),
        (signer.sign(json!({"aud": null})), "claim `aud`"),
        (signer.sign(json!({"exp": null})), "claim `exp`"),
        (signer.sign(json!({"exp": "never"})), "claim `exp`"),
        (signer.sign(json!({"sub": null})), "claim `sub`"),
        (signer.sign(json!({"sub": "a\nb"})), "claim `sub`"),
        (signer.sign(json!({"sub": "it's"})), "selects no user; an administrator"),
        (
            signer.sign(json!({"sub": "x", "email": "e@a.invalid", "xms_edov": false})),
            "address is not verified",
        ),
        (
            signer.sign(json!({"sub": "x", "_claim_names": {"groups": "src1"}})),
            "omitted its groups",
        ),
        (signer.sign(json!({"nbf": 1_061})), "not valid before"),
        (signer.sign(json!({"iat": 1e300})), "not valid before"),
        (signer.sign(json!({"exp": 990 + 86_401})), "lifetime is 86401 s"),
        (signer.sign(json!({"exp": 1e9, "iat": null})), "lifetime"),
        (signer.sign(json!({"pad": "x".repeat(16_384)})), "more than 16384 bytes"),
        (stranger.sign(json!({})), "signature does not match"),
        (Signer::new("new").sign(json!({})), "key ID is \"new\""),
        (stranger.sign_with(own_key, json!({})), "not signed with a current key"),
        (
            signer.sign_with(json!({"alg": "HS256", "kid": "k"}), json!({})),
            "symmetric",
        ),
        (
            signer.sign_with(json!({"alg": "RS256", "kid": "k"}), json!({})),
            "signature does not match",
        ),
        (
            format!("{}.", unsigned.rsplit_once('.').unwrap().0),
            "not signed with RSA",
        ),
        (valid.rsplit_once('.').unwrap().0.to_owned(), "truncated"),
    ] {
        let error = user_of(&access, &token).expect_err(reason).to_string();
        assert!(error.contains(reason) && !error.contains("eyJ"), "{reason}: {error}");
    }
}

/// OpenSSL has signed these tokens. The modulus has a leading zero, as some providers send it.
#[test]
fn rsa_signatures_are_verified() {
    let n = "AMWFrmceA3mBwATAvLXAouQlZkEPDlFyqmKOIhVLXwoCGVWrvH2D3dU2YMT6gW3pUzzrExyAVBPV4q3tRaiu3loibqmJT3ZzXMcCLcY_O830\
        trAR6qlOmfg3-D_ZS4aOARbCW1PL2u5BWSFrtSH7yaP1ppg1JDL_HgWNMlJSwoKm0Xc7vdcwpggjAu3X-3YY0bro4Aiyg1Ty256soDX7hAy0\
        vkD9crDlEFowbUlxq7cayPQeKX0fdhwuFTIislpL2Pac9jwSTL4jA-cI6Meq82Fne6pIoZhCJYvGFBtneiaDQUwotKnhQ_45ljIVLAMiXubB\
        erKOx2cB6Ona95G12as";
    let pkcs1 = "eyJhbGciOiJSUzI1NiJ9.eyJpc3MiOiJodHRwczovL2EuaW52YWxpZCIsImF1ZCI6Im0iLCJzdWIiOiJzIiwiZXhwIjoxMTAwfQ.fGx-c_A6\
        fUIKn0NHXCLJBMwDpmQAEJQR3gaFa1LExYU0a352kg7MM9CJ5rLOgezgBWr9_HkJJDSQadwzQlA7m9t8wQL-fYGLh1ULqVBXvKJ2BOVBsidv\
        T4qeNHJuP_NVeq2_2STltcjxk3XEiV86kunAFjAGkwuxTE_6UCSZMgfKkbgo5Q48_KEODebyUdLEZb2jP0-udJZtWM2bflPMilxRukgULIK6\
        8utC7rU4TyEJDJV7slW6_b-vVzCPv9qrZZr6OCRaviLS0E4gE2Aox8xaZuu8epZ41-aIbIY1ckALnZBPfXhNpl6qTOIhaqz6ccz91igH8zEc\
        o6oZnolBDQ";
    let pss = "eyJhbGciOiJQUzI1NiJ9.eyJpc3MiOiJodHRwczovL2EuaW52YWxpZCIsImF1ZCI6Im0iLCJzdWIiOiJzIiwiZXhwIjoxMTAwfQ.KNt9wNZT\
        1vgAz7edNeCy7F-y3Qm-iCA8dRcckzx93GE2jKv_iXvrMBDf7VPcEyyT9wDbn4kwO1p9CtiCe-yKpg_jOMuFiTjv88PMp5qNUygbHgDLS9E9\
        ARaUODZp0BzwynJLFUlm8MKd4BwY6BtrUeKogpJYrWHx2Mb7AGWMoBlXYo68neD6tRtA_wZm47xNlh3RGHXBq7nNEVII77SBmOzwUnqekIF8\
        NVwu1il3ymCwIAoSl7cgAZ6qJfsNCv4w_nll0vUJ7ev6U77C_pRek1mqCG44wQJM6MaXQ7dGq7CiS53gjYOTEPzQGfo1gMygXpfm7QvHpOK4\
        r10MEBMmEg";
    let access = |jwk: Value| rules(&[issuer("a", jwk)], &[("shop", "a:sub=s")]);
    let any_algorithm = access(json!({"kty": "RSA", "n": n, "e": "AQAB"}));
    for token in [pkcs1, pss] {
        assert_eq!(user_of(&any_algorithm, token).unwrap(), "shop");
    }
    let restricted = access(json!({"kty": "RSA", "alg": "RS256", "n": n, "e": "AQAB"}));
    assert!(user_of(&restricted, pkcs1).is_ok() && user_of(&restricted, pss).is_err());
}

#[test]
fn key_set_keeps_only_public_signing_keys() {
    let good = Signer::new("k").jwk();
    let with = |name: &str, value: &str| {
        let mut key = good.clone();
        key[name] = value.into();
        key
    };
    let weak = json!({"kty": "RSA", "n": encode([0xff_u8; 128]), "e": "AQAB"});
    let skipped = [with("use", "enc"), with("crv", "Ed448"), weak, json!(1)];
    assert!(matches!(key_set(&skipped), Err(KeySetError::Empty)));
    assert_eq!(
        key_set(&[&skipped[..], &[with("use", "sig")]].concat()).unwrap().len(),
        1
    );
    for secret in [with("d", "AA"), json!({"kty": "oct", "k": "AA"})] {
        assert!(matches!(key_set(&[good.clone(), secret]), Err(KeySetError::Secret)));
    }
    assert!(matches!(parse_key_set(b"-----BEGIN"), Err(KeySetError::Malformed)));
}

#[test]
fn issuers_with_one_url_are_told_apart_by_their_keys() {
    let (eu, us) = (Signer::new("k"), Signer::new("k"));
    let issuers = [issuer("eu", eu.jwk()), issuer("us", us.jwk())];
    let access = rules(&issuers, &[("in-eu", "eu:sub=s"), ("in-us", "us:sub=s")]);
    assert_eq!(user_of(&access, &eu.sign(json!({}))).unwrap(), "in-eu");
    assert_eq!(user_of(&access, &us.sign(json!({}))).unwrap(), "in-us");
    let error = user_of(&access, &us.sign(json!({"aud": "x"}))).unwrap_err();
    assert!(
        matches!(&error, TokenError::Audience { issuer, .. } if issuer == "us"),
        "{error}"
    );
}

#[test]
fn subject_precedes_verified_email_and_groups_and_roles() {
    let signer = Signer::new("k");
    let mut sso = issuer("a", signer.jwk());
    sso.groups_claim = "teams".into();
    for (group, role) in [("sre", "operator"), ("audit", "observer"), ("root", "admin")] {
        let (group, role) = (group.into(), role.into());
        sso.group_roles.push(v1::GroupRole { group, role });
    }
    let users = [
        ("by-sub", "a:sub=known"),
        ("by-email", "a:email=e@a.invalid"),
        ("pay", "a:groups=pay"),
        ("shop", "a:groups=shop"),
    ];
    let access = rules(&[sso], &users);
    let user = |claims: Value| user_of(&access, &signer.sign(claims));
    let person = |sub: &str, is_verified: bool| {
        user(json!({"sub": sub, "email": "e@a.invalid", "email_verified": is_verified, "teams": ["pay", "sre"]}))
    };
    assert_eq!(person("known", true).unwrap(), "by-sub");
    assert_eq!(person("s", true).unwrap(), "by-email");
    assert_eq!(person("s", false).unwrap(), "pay");
    assert_eq!(
        user(json!({"email": "e@a.invalid", "xms_edov": true})).unwrap(),
        "by-email"
    );
    assert!(matches!(
        user(json!({"teams": ["pay", "shop"]})),
        Err(TokenError::Ambiguous(..))
    ));
    assert!(matches!(
        user(json!({"groups": ["pay"]})),
        Err(TokenError::NoUser { .. })
    ));

    let text = signer.sign(json!({"sub": "eu/x", "teams": ["sre", "audit", "unknown"]}));
    let selection = Token::verify(&access, URL, &text, NOW_US)
        .unwrap()
        .select(&access)
        .unwrap();
    assert_eq!(selection.user, "a:eu%2Fx");
    let roles = selection.roles.as_ref().unwrap().to_user(&access).roles;
    assert_eq!(roles, ["observer", "operator"]);
}

#[test]
fn verified_token_follows_changes_to_the_rules() {
    let signer = Signer::new("k");
    let (original, users) = (issuer("a", signer.jwk()), [("shop", "a:sub=s")]);
    let access = rules(std::slice::from_ref(&original), &users);
    let token = Token::verify(&access, URL, &signer.sign(json!({})), NOW_US).unwrap();
    let stricter = v1::Issuer {
        lifetime_max_us: 1_000_000,
        ..original.clone()
    };
    for changed in [
        rules(&[], &users),
        rules(&[original], &[]),
        rules(&[issuer("a", Signer::new("k").jwk())], &users),
        rules(&[stricter], &users),
    ] {
        assert_eq!(token.select(&access).unwrap().user, "shop");
        token.select(&changed).unwrap_err();
    }
}

#[test]
fn cache_matches_whole_tokens_and_evicts_unused_ones() {
    let signer = Signer::new("k");
    let access = rules(&[issuer("a", signer.jwk())], &[]);
    let token = Arc::new(Token::verify(&access, URL, &signer.sign(json!({})), NOW_US).unwrap());
    let text = |number: u32| format!("{}{number:032}", "x".repeat(16_000)).into_bytes();
    let mut cache = TokenCache::default();
    for number in 0..600 {
        cache.insert(&text(number), token.clone());
        assert!(cache.get(&text(0)).is_some());
    }
    assert!(cache.get(&text(1)).is_none());
    assert!(Arc::strong_count(&token) < 540);
    let mut other_claims = text(0);
    other_claims[0] = b'y';
    assert!(cache.get(&other_claims).is_none());
}

fn login_issuer(signer: &Signer) -> v1::Issuer {
    let (group, role) = ("sre".into(), "operator".into());
    v1::Issuer {
        client_id: "console".into(),
        group_roles: vec![v1::GroupRole { group, role }],
        ..issuer("a", signer.jwk())
    }
}

/// Returns the cookie of a login with these groups.
fn log_in(signer: &Signer, access: &Arc<AccessView>, groups: &[String]) -> Result<String, ServiceError> {
    let text = signer.sign(json!({"aud": "console", "groups": groups}));
    let token = Token::verify(access, URL, &text, NOW_US).unwrap();
    Ok(session::issue(&SECRET, access, access.issuer("a").unwrap(), &token, NOW_US)?.token)
}

fn session_user(access: &Arc<AccessView>, cookie: &str, now_us: u64) -> Option<String> {
    let (_, selection) = session::resume(&SECRET, access, cookie, now_us)?;
    Some(selection.user.clone())
}

#[test]
fn id_token_must_belong_to_the_login() {
    let signer = Signer::new("k");
    let sso = login_issuer(&signer);
    let access = rules(std::slice::from_ref(&sso), &[]);
    let check = |claims: Value, issuer: &v1::Issuer| {
        let token = Token::verify(&access, URL, &signer.sign(claims), NOW_US).unwrap();
        check_id_token(&token, issuer, "n")
    };
    let valid = json!({"aud": "console", "nonce": "n"});
    assert_eq!(check(valid.clone(), &sso), Ok(()));
    for (claims, claim) in [
        (json!({"aud": "console"}), "nonce"),
        (json!({"aud": "console", "nonce": "other"}), "nonce"),
        (json!({"aud": "m", "nonce": "n"}), "aud"),
        (json!({"aud": ["console", "x"], "azp": "x", "nonce": "n"}), "azp"),
    ] {
        assert_eq!(check(claims, &sso), Err(TokenError::Claim(claim)));
    }
    let other = v1::Issuer {
        name: "b".into(),
        ..sso
    };
    assert_eq!(check(valid, &other), Err(TokenError::OtherIssuer("a".into())));
}

#[test]
fn session_outlives_its_token_and_follows_the_rules() {
    let signer = Signer::new("k");
    let with = |change: &dyn Fn(&mut v1::Issuer), users: &[(&str, &str)]| {
        let mut changed = login_issuer(&signer);
        change(&mut changed);
        rules(&[changed], users)
    };
    let access = with(&|_| {}, &[]);
    let cookie = log_in(&signer, &access, &["pay".into(), "sre".into()]).unwrap();
    assert_eq!(session_user(&access, &cookie, NOW_US + 11 * HOUR_US).unwrap(), "a:s");
    assert_eq!(session_user(&access, &cookie, NOW_US + 12 * HOUR_US), None);
    let with_user = with(&|_| {}, &[("pay", "a:groups=pay")]);
    assert_eq!(session_user(&with_user, &cookie, NOW_US).unwrap(), "pay");

    let short = with(&|sso| sso.lifetime_max_us = HOUR_US, &[]);
    let short_cookie = log_in(&signer, &short, &["sre".into()]).unwrap();
    assert!(session_user(&short, &short_cookie, NOW_US + HOUR_US - 1).is_some());
    assert_eq!(session_user(&short, &short_cookie, NOW_US + HOUR_US), None);
    for ended in [
        short,
        rules(&[], &[]),
        rules(&[login_issuer(&Signer::new("k"))], &[]),
        with(&|sso| sso.group_roles.clear(), &[]),
        with(&|sso| sso.client_id = "m".into(), &[]),
        with(&|sso| sso.groups_claim = "teams".into(), &[]),
    ] {
        assert_eq!(session_user(&ended, &cookie, NOW_US), None);
    }

    assert!(session::resume(&[2; 32], &access, &cookie, NOW_US).is_none());
    let (claims, signature) = (
        cookie.rsplit_once('.').unwrap().0,
        short_cookie.rsplit_once('.').unwrap().1,
    );
    assert_eq!(session_user(&access, &format!("{claims}.{signature}"), NOW_US), None);
}

#[test]
fn session_with_many_groups_fits_in_a_cookie() {
    let signer = Signer::new("k");
    let mut sso = login_issuer(&signer);
    // The group with a role is the last in order.
    let groups = Vec::from_iter((0..250).map(|n| format!("{n:036}")).chain(["sre".to_owned()]));
    let access = rules(std::slice::from_ref(&sso), &[]);
    let cookie = log_in(&signer, &access, &groups).unwrap();
    assert!(cookie.len() < 3_000, "{}", cookie.len());
    assert_eq!(session_user(&access, &cookie, NOW_US).unwrap(), "a:s");

    sso.group_roles.extend(groups.iter().map(|group| v1::GroupRole {
        group: group.clone(),
        role: "observer".into(),
    }));
    let error = log_in(&signer, &rules(std::slice::from_ref(&sso), &[]), &groups).unwrap_err();
    assert!(error.message.contains("a:sub=s"), "{}", error.message);
    log_in(&signer, &rules(&[sso], &[("anna", "a:sub=s")]), &groups).unwrap();
}
