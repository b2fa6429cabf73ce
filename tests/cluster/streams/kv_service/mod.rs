//! `KeyValueService` and its HTTP routes, alone and together with the other clients.

mod keys;
mod locks;
mod watches;

use mainstem::client::Client;
use serde_json::Value;

use crate::harness::http::{Http, Reply};
use crate::harness::{Node, Options};

/// Starts a node with the bucket `b`.
async fn start(settings: &str) -> (Node, Http, Client) {
    let node = Node::start(crate::nats::with_listener(Options::plain())).await;
    let http = Http::new(node.client_addr());
    let created = http.send("PUT", &format!("/v1/kv/b?{settings}"), "").await.unwrap();
    assert_eq!(created.ok()["existed"], false);
    let client = Client::connect(&node.client_addr()).await.unwrap();
    (node, http, client)
}

/// Calls a method on the key `k`.
async fn call(http: &Http, method: &str, mut request: Value) -> Reply {
    request["bucket"] = "b".into();
    request["key"] = "k".into();
    http.call(&format!("KeyValueService/{method}"), &request).await
}

async fn put(http: &Http, key: &str, value: &str) -> Reply {
    http.send("PUT", &format!("/v1/kv/b/{key}"), value).await.unwrap()
}

async fn delete(http: &Http, key: &str) -> Reply {
    http.send("DELETE", &format!("/v1/kv/b/{key}"), "").await.unwrap()
}
