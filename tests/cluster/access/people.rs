//! Callers whose groups give them roles, but no user.

use mainstem::wire::v1;
use serde_json::json;

use super::tokens::bearer;
use super::{DENIED, closed, failure, message, reason, spec};
use crate::harness::tokens::Provider;
use crate::harness::{Api, Failure};

async fn update(api: &Api, spec: v1::StreamSpec, path: &str) -> Result<(), Failure> {
    let request = v1::UpdateStreamRequest {
        spec: Some(spec),
        update_mask: Some(prost_types::FieldMask {
            paths: vec![path.into()],
        }),
        ..Default::default()
    };
    api.streams().update_stream(request).await?;
    Ok(())
}

#[tokio::test]
async fn caller_without_a_user_cannot_own_a_setting() {
    let ((_cluster, admin), provider) = (closed().await, Provider::start().await);
    let mut issuer = provider.issuer("sso");
    issuer.group_roles.push(v1::GroupRole {
        group: "sre".into(),
        role: "admin".into(),
    });
    admin.add_issuer(issuer).await;
    let person = bearer(&admin, &provider.sign("anna", json!({"groups": ["sre"]})));
    let orders = v1::StreamSpec {
        allow_schedules: true,
        ..spec("orders", &["orders.>"])
    };
    person.create(orders).await.unwrap();

    let copying = |filters: &[&str]| {
        let sources = filters.iter().map(|filter| v1::StreamSource {
            stream: "orders".into(),
            filter: (*filter).into(),
            ..Default::default()
        });
        v1::StreamSpec {
            sources: sources.collect(),
            ..spec("copy", &["copy"])
        }
    };
    let error = failure(person.create(copying(&["orders.a"])).await);
    assert!(
        error.reason == DENIED && error.message.contains("sso:sub=anna"),
        "{error:?}"
    );
    let republishing = v1::StreamSpec {
        republish: Some(v1::Republish {
            source: "loud.>".into(),
            destination: "heard.>".into(),
            headers_only: false,
        }),
        ..spec("loud", &["loud.>"])
    };
    assert_eq!(reason(person.create(republishing).await), DENIED);
    for (schedule, expected) in [("every 1h", DENIED), ("in 1h", "OK")] {
        let headers = [
            ("Mainstem-Schedule", schedule),
            ("Mainstem-Schedule-Target", "orders.run"),
        ];
        let headers = headers.map(|(name, value)| v1::Header {
            name: name.into(),
            value: value.into(),
        });
        let scheduled = v1::Message {
            headers: headers.into(),
            ..message("orders.plan")
        };
        assert_eq!(reason(person.publish("orders", vec![scheduled]).await), expected);
    }

    // The settings of other owners can be confirmed and removed, but not extended or adopted.
    let both = copying(&["orders.a", "orders.b"]);
    admin.create(both.clone()).await.unwrap();
    person.create(both.clone()).await.unwrap();
    assert_eq!(reason(update(&person, both, "owner").await), DENIED);
    for (filter, expected) in [("orders.c", DENIED), ("orders.a", "OK")] {
        assert_eq!(reason(update(&person, copying(&[filter]), "sources").await), expected);
    }
}
