//! Calls every route of the OpenAPI document with and without the permission that it needs.

use super::matrix::{Matrix, ack_token, is_allowed};
use crate::harness::http::Http;

type Header = Option<(&'static str, &'static str)>;

const EVENTS: Header = Some(("accept", "text/event-stream"));

/// Returns the variants of an operation: the users who may call it, a query and a header.
fn variants(operation: &str) -> Vec<(&'static str, &'static str, Header)> {
    match operation {
        "publish" => vec![("publish", "", None), ("publish", "?stream={stream}", None)],
        "read" => vec![("read", "", None), ("read", "", EVENTS)],
        "next" | "ack" => vec![("consume worker", "", None)],
        "createBucket" => vec![("manage", "", None)],
        "getKey" => vec![("read", "", None), ("read", "", Some(("if-none-match", "*")))],
        "listKeys" => vec![("read", "", None), ("read", "?watch=*", EVENTS)],
        "putKey" | "deleteKey" => vec![
            ("publish", "", None),
            ("publish", "", Some(("if-match", "\"0-999\""))),
            ("publish-read", "", Some(("if-match", "*"))),
        ],
        other => panic!("add the operation {other}, and the users who may call it"),
    }
}

/// Returns the status and the first part of the body, because an event stream does not end.
async fn send(http: &Http, method: &str, template: &str, header: Header, stream: &str) -> (u16, String) {
    let path = template
        .replace("{subject}", stream)
        .replace("{stream}", stream)
        .replace("{bucket}", stream)
        .replace("{consumer}", "worker")
        .replace("{key}", "key")
        .replace("{token}", &ack_token(stream));
    let http = header.map_or_else(|| http.clone(), |(name, value)| http.header(name, value));
    let mut response = http.open(&method.to_uppercase(), &path, "").await.unwrap();
    let body = response.chunk().await.unwrap().unwrap_or_default();
    (response.status, String::from_utf8_lossy(&body).into_owned())
}

#[tokio::test(flavor = "multi_thread")]
async fn every_route_requires_its_permission() {
    let matrix = Matrix::start().await;
    let anonymous = &matrix.anonymous.http;
    let document = anonymous.get("/v1/openapi.json").await.ok();
    for (path, operations) in document["paths"].as_object().unwrap() {
        for (method, operation) in operations.as_object().unwrap() {
            if operation["security"].as_array().is_some_and(Vec::is_empty) {
                assert_eq!(anonymous.get(path).await.status, 200, "{path}");
                continue;
            }
            for (allowed, query, header) in variants(operation["operationId"].as_str().unwrap()) {
                let template = format!("{path}{query}");
                let route = format!("{method} {template} with {header:?}");
                let call = async |http: &Http, stream: &str| send(http, method, &template, header, stream).await;
                assert_eq!(call(anonymous, "orders").await.0, 401, "{route}");
                for (name, caller) in &matrix.users {
                    let (status, body) = call(&caller.http, "orders").await;
                    let expected: &[u16] = if is_allowed(name, allowed) {
                        &[200, 204, 304, 404, 409, 412]
                    } else {
                        &[403]
                    };
                    assert!(expected.contains(&status), "{route} as {name}: {status} {body}");
                }
                let neighbour = &matrix.users["neighbour"].http;
                let (existing, missing) = (call(neighbour, "orders").await, call(neighbour, "absent").await);
                let text = |body: &str| serde_json::from_str::<serde_json::Value>(body).unwrap()["message"].to_string();
                assert_eq!(
                    text(&existing.1),
                    text(&missing.1).replace("absent", "orders"),
                    "{route}"
                );
            }
        }
    }
}
