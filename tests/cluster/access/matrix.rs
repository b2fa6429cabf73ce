//! A closed node with a user for each action, for the tests that try every method and route.

use std::collections::BTreeMap;

use mainstem::client::BucketSettings;
use serde_json::json;

use super::{closed, consumer_spec, create_consumer, message};
use crate::harness::access::user;
use crate::harness::http::Http;
use crate::harness::tokens::{Provider, token_credential};
use crate::harness::{Api, Cluster};

/// Stands for every authenticated user.
pub const EVERYONE: &str = "*";

/// The clients of one user.
pub struct Caller {
    pub grpc: Api,
    pub http: Http,
}

/// The node has a stream and a bucket that are both named `orders`, and the consumer `worker`.
pub struct Matrix {
    /// Each user is named after its actions. `neighbour` has every action on other streams. `worker` and `rival` have
    /// every action on the consumer of their own name.
    pub users: BTreeMap<&'static str, Caller>,
    pub anonymous: Caller,
    _cluster: Cluster,
}

impl Matrix {
    pub async fn start() -> Self {
        let (cluster, admin) = closed().await;
        admin.create_simple("orders", 1).await;
        admin
            .create(BucketSettings::default().stream_spec("orders"))
            .await
            .unwrap();
        admin.publish("orders", vec![message("orders")]).await.unwrap();
        create_consumer(&admin, consumer_spec("orders", "worker", &[]))
            .await
            .unwrap();
        let anonymous = Caller {
            grpc: admin.with_authorization(None),
            http: Http::new(cluster[0].client_addr()),
        };
        let provider = Provider::start().await;
        admin.add_issuer(provider.issuer("sso")).await;
        let mut users = BTreeMap::new();
        for (name, grants) in [
            ("nothing", &[][..]),
            (
                "neighbour",
                &[
                    "publish,read,consume,observe,manage other",
                    "publish,read,consume,observe,manage other/*",
                ],
            ),
            ("publish", &["publish orders", "publish KV_orders"]),
            ("read", &["read orders", "read KV_orders"]),
            ("consume", &["consume orders", "consume KV_orders"]),
            ("observe", &["observe orders", "observe KV_orders"]),
            ("manage", &["manage orders", "manage KV_orders"]),
            ("operate", &["operate */*"]),
            ("backup", &["backup */*"]),
            ("worker", &["consume,observe,manage default/orders/worker"]),
            ("rival", &["consume,observe,manage default/orders/rival"]),
            ("manage-operate", &["manage orders", "manage KV_orders", "operate */*"]),
            ("publish-read", &["publish,read orders", "publish,read KV_orders"]),
        ] {
            let mut user = user(name, grants);
            user.credentials.push(token_credential(&format!("sso:sub={name}")));
            let key = admin.create_user(user).await;
            // A user has the same rights with either credential, so some users present their token.
            let secret = if ["neighbour", "consume", "manage", "publish-read"].contains(&name) {
                provider.sign(name, json!({}))
            } else {
                key.expose().to_owned()
            };
            let grpc = admin.with_authorization(Some(&format!("Bearer {secret}")));
            let http = anonymous.http.key(&secret);
            users.insert(name, Caller { grpc, http });
        }
        Self {
            users,
            anonymous,
            _cluster: cluster,
        }
    }
}

/// Returns whether the space-separated list `allowed` has the user, or one of the user's actions.
pub fn is_allowed(user: &str, allowed: &str) -> bool {
    let matches = |name: &str| name == user || user.split('-').any(|action| action == name);
    allowed == EVERYONE || allowed.split(' ').any(matches)
}

/// Returns a well-formed token for the consumer `worker`.
pub fn ack_token(stream: &str) -> String {
    let token = mainstem::model::ack_token::AckToken {
        stream: stream.into(),
        consumer: "worker".into(),
        sequence: 1,
        ..Default::default()
    };
    token.to_text()
}
