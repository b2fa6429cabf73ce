//! Grants that cover only some subjects of a stream.

use std::time::Duration;

use mainstem::wire::v1;
use mainstem::wire::v1::get_by::By;
use mainstem_client::{BucketSettings, Client};

use super::{
    DENIED, closed, consume_session, consumer_spec, create_consumer, failure, fetch, message, reason, spec, strings,
};
use crate::harness::Api;
use crate::harness::access::{grant, user};
use crate::harness::batch::{Codec, Record, encode};

fn with_headers(subject: &str, headers: &[(&str, &'static str)]) -> Vec<v1::Message> {
    let headers = headers.iter().map(|(name, value)| v1::Header {
        name: (*name).into(),
        value: (*value).into(),
    });
    vec![v1::Message {
        headers: headers.collect(),
        ..message(subject)
    }]
}

#[tokio::test(flavor = "multi_thread")]
async fn publisher_cannot_reach_other_subjects() {
    let (_cluster, admin) = closed().await;
    let orders = v1::StreamSpec {
        allow_rollup: true,
        allow_schedules: true,
        ..spec("orders", &["orders.>"])
    };
    admin.create(orders).await.unwrap();
    let eu = admin.as_new_user("eu", &["publish orders *.eu.*"]).await;
    let publish = async |messages| reason(eu.publish("orders", messages).await);
    assert_eq!(publish(vec![message("orders.eu.1")]).await, "OK");
    assert_eq!(
        publish(vec![message("orders.eu.2"), message("orders.us.1")]).await,
        DENIED
    );
    assert_eq!(publish(vec![message("other.eu.1")]).await, "SUBJECT_NOT_IN_STREAM");
    assert_eq!(reason(eu.publish("", vec![message("orders.us.1")]).await), DENIED);
    assert_eq!(
        publish(with_headers("orders.eu.1", &[("Mainstem-Rollup", "all")])).await,
        DENIED
    );
    assert_eq!(
        publish(with_headers("orders.eu.1", &[("Mainstem-Rollup", "subject")])).await,
        "OK"
    );
    for (target, expected) in [("orders.us.1", DENIED), ("orders.eu.9", "OK")] {
        let headers = [("Mainstem-Schedule", "in 1h"), ("Mainstem-Schedule-Target", target)];
        assert_eq!(publish(with_headers("orders.eu.3", &headers)).await, expected);
    }
    for (subject, expected) in [("orders.us.1", DENIED), ("orders.eu.unused", "OK")] {
        let subject = Some(v1::SubjectExpectation {
            subject: subject.into(),
            last_sequence: 0,
        });
        let request = v1::PublishRequest {
            stream: "orders".into(),
            messages: vec![message("orders.eu.4")],
            expect: Some(v1::Expectation {
                subject,
                ..Default::default()
            }),
            ..Default::default()
        };
        assert_eq!(reason(eu.publisher().publish(request).await), expected);
    }

    // A session continues after a denied batch, and follows changes to the grants.
    let mut session = eu.session_on("orders").await.unwrap();
    let batch = |subjects: &[&str]| {
        let records: Vec<_> = subjects.iter().map(|subject| Record::new(subject, "x")).collect();
        encode(&records, Codec::None)
    };
    let denial = failure(session.ask(1, batch(&["orders.eu.5", "orders.us.1"])).await);
    assert_eq!(denial.reason, DENIED);
    assert!(
        denial
            .message
            .contains("mainstem grant eu publish orders --subject orders.us.1"),
        "{denial:?}"
    );
    assert_eq!(reason(session.ask(2, batch(&["orders.eu.5"])).await), "OK");
    admin
        .update_user("eu", |change| {
            change.add_grants = vec![grant("publish orders orders.ap.>")];
            change.remove_grants = vec![grant("publish orders *.eu.*")];
        })
        .await;
    assert_eq!(reason(session.ask(3, batch(&["orders.eu.5"])).await), DENIED);
    assert_eq!(reason(session.ask(4, batch(&["orders.ap.1"])).await), "OK");
    assert_eq!(fetch(&admin, "orders", &["orders.us.>"]).await.unwrap(), [""; 0]);

    // A grant that covered the whole stream does not grow with the stream.
    let whole = admin.as_new_user("whole", &["publish orders orders.>"]).await;
    let mut session = whole.session_on("orders").await.unwrap();
    assert_eq!(reason(session.ask(1, batch(&["orders.us.1"])).await), "OK");
    let widen = v1::UpdateStreamRequest {
        spec: Some(spec("orders", &["orders.>", "refunds.>"])),
        update_mask: Some(prost_types::FieldMask {
            paths: strings(&["subjects"]),
        }),
        ..Default::default()
    };
    admin.streams().update_stream(widen).await.unwrap();
    assert_eq!(reason(session.ask(2, batch(&["refunds.1"])).await), DENIED);
}

/// Creates the stream `orders` with one message on `orders.eu.1` and one on `orders.us.secret`.
async fn create_orders(admin: &Api) {
    admin.create_simple("orders", 1).await;
    let messages = vec![message("orders.eu.1"), message("orders.us.secret")];
    admin.publish("orders", messages).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn partial_reader_sees_only_its_subjects() {
    let (_cluster, admin) = closed().await;
    create_orders(&admin).await;
    let eu = admin.as_new_user("eu", &["read orders orders.eu.> refunds.>"]).await;
    assert_eq!(fetch(&eu, "orders", &["orders.eu.*"]).await.unwrap(), ["orders.eu.1"]);
    for filters in [&[][..], &[">"], &["orders.*.1"], &["orders.eu.1", "orders.us.1"]] {
        let denial = failure(fetch(&eu, "orders", filters).await);
        assert_eq!(denial.reason, DENIED);
        assert!(
            denial.message.contains("use the subject filter 'orders.eu.>';"),
            "{denial:?}"
        );
        let subjects = v1::ListSubjectsRequest {
            stream: "orders".into(),
            filters: strings(filters),
            ..Default::default()
        };
        assert_eq!(reason(eu.reader().list_subjects(subjects).await), DENIED);
    }
    assert_eq!(reason(eu.read_all("orders").await), DENIED);

    let sequence = |sequence| By::Sequence(v1::GetBySequence { shard: 0, sequence });
    let last = |subject: &str| {
        By::LastBySubject(v1::GetLastBySubject {
            subject: subject.into(),
        })
    };
    let next = |subject: &str| {
        By::NextBySubject(v1::GetNextBySubject {
            subject: subject.into(),
            ..Default::default()
        })
    };
    let cases = [
        (sequence(1), "OK"),
        (sequence(2), DENIED),
        (last("orders.eu.1"), "OK"),
        (last("orders.*.*"), DENIED),
        (last("orders.us.unused"), DENIED),
        (next("orders.eu.>"), "OK"),
        (next("orders.>"), DENIED),
        (By::FirstAtTime(v1::GetFirstAtTime::default()), DENIED),
    ];
    let many = v1::GetManyRequest {
        stream: "orders".into(),
        messages: cases.iter().map(|(by, _)| v1::GetBy { by: Some(by.clone()) }).collect(),
        ..Default::default()
    };
    let results = eu.reader().get_many(many).await.unwrap().into_inner().results;
    assert!(
        results.len() == cases.len() && !format!("{results:?}").contains("secret"),
        "{results:?}"
    );
    for ((by, expected), result) in cases.into_iter().zip(results) {
        let in_many = match result.result.unwrap() {
            v1::get_result::Result::Message(_) => "OK".to_owned(),
            v1::get_result::Result::Missing(missing) => missing.reason,
        };
        let request = v1::GetRequest {
            stream: "orders".into(),
            by: Some(by.clone().into()),
            ..Default::default()
        };
        let single = eu.reader().get(request).await;
        assert!(!format!("{single:?}").contains("secret"));
        assert_eq!((&*in_many, &*reason(single)), (expected, expected), "{by:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn consumer_filters_must_lie_within_the_grant() {
    let (_cluster, admin) = closed().await;
    create_orders(&admin).await;
    let eu = admin.as_new_user("eu", &["consume orders orders.eu.>"]).await;
    for name in ["a", "b", "c"] {
        create_consumer(&admin, consumer_spec("orders", name, &[]))
            .await
            .unwrap();
    }
    assert_eq!(
        reason(create_consumer(&eu, consumer_spec("orders", "own", &[])).await),
        DENIED
    );
    create_consumer(&eu, consumer_spec("orders", "own", &["orders.eu.>"]))
        .await
        .unwrap();
    let own = eu.pull("orders", "own", 10).await.unwrap();
    assert_eq!(own.len(), 1);
    assert_eq!(reason(eu.pull("orders", "a", 10).await), DENIED);
    assert_eq!(reason(consume_session(&eu, "orders", "a").await), DENIED);
    let list = v1::ListConsumersRequest {
        stream: "orders".into(),
        page_size: 2,
        ..Default::default()
    };
    let page = eu.consumers().list_consumers(list).await.unwrap().into_inner();
    let names: Vec<_> = page.consumers.into_iter().map(|c| c.spec.unwrap().name).collect();
    assert_eq!((names, &*page.next), (strings(&["own"]), "own"));

    let foreign = admin.pull("orders", "a", 1).await.unwrap();
    assert_eq!(reason(eu.terminate(&foreign, "").await), DENIED);
    eu.terminate(&own, "").await.unwrap();
    let dead_letters = async |name: &str| {
        let request = v1::ListDeadLettersRequest {
            stream: "orders".into(),
            name: name.into(),
            ..Default::default()
        };
        let response = eu.consumers().list_dead_letters(request).await;
        response.map(|response| response.into_inner().letters.len())
    };
    assert_eq!(reason(dead_letters("a").await), DENIED);
    assert_eq!(dead_letters("own").await.unwrap(), 1);
    for (name, drop, expected) in [("a", false, DENIED), ("own", true, DENIED), ("own", false, "OK")] {
        let request = v1::SettleDeadLettersRequest {
            stream: "orders".into(),
            name: name.into(),
            drop,
            ..Default::default()
        };
        assert_eq!(reason(eu.consumers().settle_dead_letters(request).await), expected);
    }
    assert_eq!(eu.pull("orders", "own", 10).await.unwrap().len(), 1);

    let manager = admin.as_new_user("manager", &["manage orders orders.eu.>"]).await;
    let delete = async |name: &str| {
        let request = v1::DeleteConsumerRequest {
            stream: "orders".into(),
            name: name.into(),
            ..Default::default()
        };
        reason(manager.consumers().delete_consumer(request).await)
    };
    assert_eq!([delete("a").await, delete("own").await], [DENIED, "OK"]);

    // The name of a consumer grants nothing, so replacing it with a broader one locks the user out.
    create_consumer(&admin, consumer_spec("orders", "own", &[]))
        .await
        .unwrap();
    assert_eq!(reason(consume_session(&eu, "orders", "own").await), DENIED);
}

#[tokio::test(flavor = "multi_thread")]
async fn buckets_and_locks_follow_subject_grants() {
    let (cluster, admin) = closed().await;
    let connect = async |key| Client::connect_with_key(&cluster[0].client_addr(), key).await.unwrap();
    let owner = connect(cluster[0].options.key.clone().unwrap()).await;
    owner.create_bucket("config", BucketSettings::new()).await.unwrap();
    owner.bucket("config").put("us.rate", "1").await.unwrap();
    let key = admin.create_user(user("eu", &["publish,read KV_config $KV.config.eu.>"]));
    let bucket = connect(key.await).await.bucket("config");

    let revision = bucket.create("eu.rate", "2").await.unwrap();
    bucket.update("eu.rate", "3", revision).await.unwrap();
    let (own, other) = tokio::join!(bucket.get("eu.rate"), bucket.get("us.rate"));
    assert_eq!(own.unwrap().unwrap().value.unwrap(), "3");
    assert!(other.unwrap_err().is_access_denied());
    assert!(bucket.put("us.rate", "4").await.unwrap_err().is_access_denied());
    assert!(bucket.delete("us.rate", None).await.unwrap_err().is_access_denied());
    assert_eq!(bucket.keys_matching("eu.>").await.unwrap(), ["eu.rate"]);
    let denial = bucket.keys().await.unwrap_err().to_string();
    assert!(denial.contains("use the key filter 'eu.>'"), "{denial}");
    let lease = Duration::from_secs(30);
    bucket.lock("eu.leader", lease).await.unwrap().release().await.unwrap();
    assert!(bucket.lock("us.leader", lease).await.unwrap_err().is_access_denied());
}
