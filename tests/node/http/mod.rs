//! The HTTP API.

mod clients;
mod connect;
mod guard;
mod limits;
mod routes;

use serde_json::json;

use crate::harness::http::{Http, Reply};
use crate::harness::{Node, Options};

const PUBLISH: &str = "/v1/pub/orders.eu";
const MESSAGES: &str = "/v1/streams/orders/messages";

/// Starts a node with the stream `orders` and its consumer `billing`.
async fn start(options: Options) -> (Node, Http) {
    let node = Node::start(options).await;
    let http = Http::new(node.client_addr());
    let stream = json!({"spec": {"name": "orders", "subjects": ["orders.>"]}});
    http.call("StreamService/CreateStream", &stream).await.ok();
    let consumer = json!({"spec": {"stream": "orders", "name": "billing"}});
    http.call("ConsumerService/CreateConsumer", &consumer).await.ok();
    (node, http)
}

#[track_caller]
fn assert_error(reply: &Reply, status: u16, cause: &str) {
    assert_eq!(reply.status, status, "{}", reply.text());
    assert!(
        reply.json()["message"].as_str().unwrap().contains(cause),
        "{}",
        reply.text()
    );
}
