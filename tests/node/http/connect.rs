//! Unary methods with the Connect protocol.

use mainstem::wire::v1;
use prost::Message as _;
use serde_json::json;

use super::{assert_error, start};
use crate::harness::Options;

const PUBLISH: &str = "/mainstem.v1.PublishService/Publish";

#[tokio::test(flavor = "multi_thread")]
async fn methods_take_json_and_protobuf_over_both_http_versions() {
    let (_node, http) = start(Options::plain()).await;
    for (http, sequence) in [(http.clone(), 1), (http.http2(), 2)] {
        let request = json!({"messages": [{"subject": "orders.eu", "payload": "aGk="}]});
        let ack = &http.call("PublishService/Publish", &request).await.ok()["acks"][0];
        assert_eq!(
            (&ack["shard"], &ack["sequence"]),
            (&json!(0), &json!(sequence.to_string()))
        );

        let fetch = v1::FetchRequest {
            stream: "orders".into(),
            ..Default::default()
        };
        let binary = http.header("content-type", "application/proto");
        let reply = binary
            .post("/mainstem.v1.ReadService/Fetch", fetch.encode_to_vec())
            .await;
        assert_eq!(v1::FetchResponse::decode(reply.body).unwrap().messages.len(), sequence);
    }
    let windows = http.header("content-type", "Application/JSON; charset=utf-8");
    windows
        .post(PUBLISH, "\u{feff}{\"messages\":\r\n[{\"subject\":\"orders.é\"}]}\r\n")
        .await
        .ok();

    let pull = json!({"stream": "orders", "consumer": "billing"});
    let taken = http.call("DeliveryService/Pull", &pull).await.ok();
    assert_eq!(taken["messages"].as_array().unwrap().len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn errors_name_their_cause() {
    let (_node, http) = start(Options::plain()).await;
    let client = http.header("content-type", "application/json");
    for (body, status, cause) in [
        (
            r#"{"messages":[{},{"payload":"not base64!"}]}"#,
            400,
            "messages[1].payload",
        ),
        (r#"{"messages":[{"subjekt":"a"}]}"#, 400, "subjekt"),
        (r#"{"expect":{"last_sequence":-1}}"#, 400, "expect.last_sequence"),
        ("{} {}", 400, "trailing"),
        ("", 400, "EOF"),
        (&"[".repeat(10_000), 400, "nested"),
        (&format!("[{}]", "0,".repeat(200_000)), 413, "values"),
    ] {
        assert_error(&client.post(PUBLISH, body).await, status, cause);
    }
    let brackets = json!({"messages": [{"subject": "orders.eu", "message_id": format!("\"{}", "[".repeat(99))}]});
    http.call("PublishService/Publish", &brackets).await.ok();

    assert_error(&http.post(PUBLISH, "{}").await, 415, "--json");
    assert_error(&http.get(PUBLISH).await, 405, "GET");
    assert_error(&http.call("ReadService/Fetsh", &json!({})).await, 404, "Fetch");
    assert_error(&http.call("Read/Fetch", &json!({})).await, 404, "ReadService");
    assert_error(
        &http.call("ReadService/ReadSession", &json!({})).await,
        501,
        "streaming",
    );

    let conflict = json!({"messages": [{"subject": "orders.eu"}], "expect": {"lastSequence": 7}});
    let error = http.call("PublishService/Publish", &conflict).await.json();
    assert_eq!(
        [
            &error["code"],
            &error["reason"],
            &error["retry"],
            &error["metadata"]["actual"]
        ],
        ["failed_precondition", "EXPECTATION_FAILED", "cannot_work", "1"]
    );
    let wait = json!({"stream": "orders", "start": {"new": {}}, "waitUs": 30_000_000});
    let reply = http
        .header("connect-timeout-ms", "1")
        .call("ReadService/Fetch", &wait)
        .await;
    assert_error(&reply, 504, "deadline");
}
