//! The defaults and common mistakes of HTTP clients.

use std::io::Write as _;

use serde_json::json;

use super::{MESSAGES, PUBLISH, assert_error, start};
use crate::harness::Options;

#[tokio::test(flavor = "multi_thread")]
async fn wrong_path_or_type_is_never_a_success() {
    let (_node, http) = start(Options::plain()).await;
    for http in [http.http2(), http.http2().header("content-type", "text/plain"), http] {
        for path in ["//v1/pub/orders.a", "/api/v1/pub/orders.a"] {
            assert_error(&http.post(path, "x").await, 404, "unknown path");
        }
        assert_error(
            &http.post("/mainstem.v1.PublishService/Publish", "{}").await,
            415,
            "Content-Type",
        );
    }
}
