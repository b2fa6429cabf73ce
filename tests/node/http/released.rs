//! The released routes that the OpenAPI document does not describe. Only ever add to this file.

use serde_json::Value;

use crate::harness::http::Http;
use crate::harness::{Options, until};

/// Paths by the name of their listener in the ports file.
const ROUTES: &[(&str, &str)] = &[
    ("client", "/healthz /readyz /readyz/balancer /v1/openapi.json"),
    ("monitor", "/healthz /readyz /readyz/balancer /readyz/restart"),
    ("monitor", "/metrics /metrics/streams /v1/status /v1/gateways /gatewayz"),
    ("nats_monitor", "/healthz /varz /connz /subsz /routez /gatewayz"),
    ("nats_monitor", "/leafz /accountz /accstatz /jsz"),
];

#[tokio::test]
async fn released_routes_are_served() {
    let options = Options::plain()
        .flag("--nats-listen", "127.0.0.1:0")
        .flag("--nats-monitor-listen", "127.0.0.1:0");
    let (node, _) = super::start(options).await;
    let ports: Value = serde_json::from_slice(&std::fs::read(node.ports_file()).unwrap()).unwrap();
    for (listener, paths) in ROUTES {
        let http = Http::new(ports[listener].as_str().unwrap());
        assert_eq!(http.get("/v1/removed").await.status, 404, "{listener}");
        for path in paths.split(' ') {
            until(&format!("{listener} serves {path}"), async || {
                http.get(path).await.status == 200
            })
            .await;
        }
    }
}
