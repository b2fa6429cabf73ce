//! Stream administration with limited grants, and streams that a user may not see.

use mainstem::wire::v1;

use super::{DENIED, closed, failure, message, reason, spec, strings};
use crate::harness::{Api, Failure, until};

async fn update(api: &Api, spec: v1::StreamSpec, path: &str) -> Result<(), Failure> {
    let paths = strings(&[path]);
    let request = v1::UpdateStreamRequest {
        spec: Some(spec),
        update_mask: Some(prost_types::FieldMask { paths }),
        ..Default::default()
    };
    api.streams().update_stream(request).await?;
    Ok(())
}

async fn delete(api: &Api, name: &str) -> Result<(), Failure> {
    let request = v1::DeleteStreamRequest {
        name: name.into(),
        ..Default::default()
    };
    api.streams().delete_stream(request).await?;
    Ok(())
}

/// Lists the streams one per page.
async fn list(api: &Api, include_removed: bool) -> Vec<String> {
    let (mut names, mut page_token) = (Vec::new(), String::new());
    loop {
        let request = v1::ListStreamsRequest {
            page_size: 1,
            page_token,
            include_removed,
            ..Default::default()
        };
        let page = api.streams().list_streams(request).await.unwrap().into_inner();
        assert!(
            page.streams.len() == 1 && !page.next_page_token.contains("hidden"),
            "{page:?}"
        );
        names.extend(page.streams.into_iter().map(|stream| stream.spec.unwrap().name));
        page_token = page.next_page_token;
        if page_token.is_empty() {
            return names;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn lists_and_errors_do_not_reveal_hidden_streams() {
    let (_cluster, admin) = closed().await;
    for name in ["a-hidden", "b-hidden", "c", "d-hidden", "e", "f-hidden"] {
        admin.create_simple(name, 1).await;
    }
    admin.create(spec("g-hidden", &["pay.*.card"])).await.unwrap();
    delete(&admin, "b-hidden").await.unwrap();
    let user = admin
        .as_new_user("user", &["publish c", "observe e", "manage new"])
        .await;
    assert_eq!(list(&user, false).await, ["c", "e"]);
    assert_eq!(list(&user, true).await, ["c", "e"]);

    user.publish("", vec![message("c.1")]).await.unwrap();
    let taken = failure(user.publish("", vec![message("pay.1.card")]).await);
    let free = failure(user.publish("", vec![message("pay.1.cash")]).await);
    assert_eq!((&*taken.reason, &*free.reason), (DENIED, DENIED));
    assert_eq!(taken.message, free.message.replace("cash", "card"));
    assert_eq!(
        reason(admin.publish("", vec![message("pay.1.cash")]).await),
        "NO_STREAM_FOR_SUBJECT"
    );

    let overlap = failure(user.create(spec("new", &["pay.>"])).await);
    assert_eq!(
        overlap.message,
        "subject filter \"pay.>\" overlaps the subjects of another stream"
    );
    let overlap = failure(user.create(spec("new", &["c.x"])).await);
    assert!(overlap.message.contains("of stream \"c\""), "{overlap:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn manage_must_cover_subjects_and_sources() {
    let (_cluster, admin) = closed().await;
    admin.create_simple("orders", 1).await;
    admin.create(spec("eu-shared", &["eu.shared.>", "us.>"])).await.unwrap();
    let eu = admin
        .as_new_user("eu", &["manage eu-* eu.>", "read orders orders.eu.>"])
        .await;
    assert_eq!(reason(eu.create(spec("eu-a", &[])).await), DENIED);
    assert_eq!(reason(eu.create(spec("eu-a", &["eu.a", "ap.a"])).await), DENIED);
    eu.create(spec("eu-a", &["eu.a"])).await.unwrap();
    for (subjects, expected) in [(&["ap.a"][..], DENIED), (&[], DENIED), (&["eu.a", "eu.b"], "OK")] {
        assert_eq!(reason(update(&eu, spec("eu-a", subjects), "subjects").await), expected);
    }
    assert_eq!(
        reason(update(&eu, spec("eu-shared", &["eu.shared.>"]), "subjects").await),
        DENIED
    );

    let sourcing = |name: &str, cluster: &str, filter: &str| v1::StreamSpec {
        sources: vec![v1::StreamSource {
            cluster: cluster.into(),
            stream: "orders".into(),
            filter: filter.into(),
            ..Default::default()
        }],
        ..spec(name, &["eu.copy"])
    };
    for (cluster, filter, expected) in [
        ("", "", DENIED),
        ("us", "orders.eu.>", DENIED),
        ("", "orders.eu.>", "OK"),
    ] {
        assert_eq!(
            reason(update(&eu, sourcing("eu-a", cluster, filter), "sources").await),
            expected
        );
        assert_eq!(reason(eu.create(sourcing("eu-copy", cluster, filter)).await), expected);
    }

    for (filter, expected) in [("", DENIED), ("us.>", DENIED), ("eu.shared.>", "OK")] {
        let request = v1::PurgeStreamRequest {
            name: "eu-shared".into(),
            filter: filter.into(),
            ..Default::default()
        };
        assert_eq!(reason(eu.streams().purge_stream(request).await), expected, "{filter}");
    }
    assert_eq!(reason(delete(&eu, "eu-shared").await), DENIED);
    delete(&admin, "eu-shared").await.unwrap();
    delete(&eu, "eu-a").await.unwrap();
    for (name, expected) in [("eu-shared", DENIED), ("eu-a", "OK")] {
        let request = v1::UndeleteStreamRequest {
            name: name.into(),
            ..Default::default()
        };
        assert_eq!(reason(eu.streams().undelete_stream(request).await), expected, "{name}");
    }

    // Wildcards do not reach the audit stream, and not even an administrator can change its messages.
    let read_audit = async |api: &Api| {
        let request = v1::FetchRequest {
            namespace: "mainstem.system".into(),
            stream: "audit".into(),
            max_messages: 1_000,
            ..Default::default()
        };
        api.reader().fetch(request).await.map(|page| format!("{page:?}"))
    };
    until("the purge is in the audit stream", async || {
        read_audit(&admin)
            .await
            .is_ok_and(|page| page.contains("all messages on eu.shared.>"))
    })
    .await;
    let reader = admin.as_new_user("reader", &["read */*"]).await;
    assert_eq!(reason(read_audit(&reader).await), DENIED);
    for stream in ["audit", ""] {
        let publish = v1::PublishRequest {
            namespace: "mainstem.system".into(),
            stream: stream.into(),
            messages: vec![message("audit.forged")],
            ..Default::default()
        };
        assert_eq!(reason(admin.publisher().publish(publish).await), "STREAM_PROTECTED");
    }
    let purge = v1::PurgeStreamRequest {
        namespace: "mainstem.system".into(),
        name: "audit".into(),
        ..Default::default()
    };
    assert_eq!(reason(admin.streams().purge_stream(purge).await), "STREAM_PROTECTED");
}
