//! An OpenID Connect provider on loopback, which publishes its key and signs tokens.

use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use axum::extract::State;
use axum::http::StatusCode;
use axum::routing::get;
use axum::{Json, Router};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use mainstem_client::proto as v1;
use ring::rand::SystemRandom;
use ring::signature::{ECDSA_P256_SHA256_FIXED_SIGNING as ES256, EcdsaKeyPair, KeyPair as _};
use serde_json::{Value, json};
use tokio::task::JoinHandle;

pub const AUDIENCE: &str = "mainstem";

fn encode(bytes: impl AsRef<[u8]>) -> String {
    URL_SAFE_NO_PAD.encode(bytes)
}

struct Key {
    id: String,
    pair: EcdsaKeyPair,
}

impl Key {
    fn generate() -> Self {
        let random = SystemRandom::new();
        let document = EcdsaKeyPair::generate_pkcs8(&ES256, &random).unwrap();
        Self {
            id: format!("{:016x}", rand::random::<u64>()),
            pair: EcdsaKeyPair::from_pkcs8(&ES256, document.as_ref(), &random).unwrap(),
        }
    }

    fn jwks(&self) -> Value {
        let (x, y) = self.pair.public_key().as_ref()[1..].split_at(32);
        json!({"keys": [{"kty": "EC", "crv": "P-256", "kid": self.id, "x": encode(x), "y": encode(y)}]})
    }
}

struct Shared {
    key: Key,
    is_down: bool,
    key_requests: usize,
}

async fn serve_keys(State(shared): State<Arc<Mutex<Shared>>>) -> Result<Json<Value>, StatusCode> {
    let mut shared = shared.lock().unwrap();
    shared.key_requests += 1;
    if shared.is_down {
        return Err(StatusCode::SERVICE_UNAVAILABLE);
    }
    Ok(Json(shared.key.jwks()))
}

pub struct Provider {
    pub url: String,
    shared: Arc<Mutex<Shared>>,
    server: JoinHandle<()>,
}

impl Drop for Provider {
    fn drop(&mut self) {
        self.server.abort();
    }
}

impl Provider {
    pub async fn start() -> Self {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let shared = Arc::new(Mutex::new(Shared {
            key: Key::generate(),
            is_down: false,
            key_requests: 0,
        }));
        let configuration = json!({
            "issuer": url,
            "jwks_uri": format!("{url}/keys"),
            "token_endpoint": format!("{url}/token"),
        });
        let serve_configuration = move || std::future::ready(Json(configuration.clone()));
        let router = Router::new()
            .route("/.well-known/openid-configuration", get(serve_configuration))
            .route("/keys", get(serve_keys))
            .with_state(shared.clone());
        let server = tokio::spawn(async move { axum::serve(listener, router).await.unwrap() });
        Self { url, shared, server }
    }

    /// Returns the settings of an issuer that discovers this provider.
    pub fn issuer(&self, name: &str) -> v1::Issuer {
        v1::Issuer {
            name: name.into(),
            url: self.url.clone(),
            audiences: vec![AUDIENCE.into()],
            ..v1::Issuer::default()
        }
    }

    pub fn jwks(&self) -> String {
        self.shared.lock().unwrap().key.jwks().to_string()
    }

    /// Replaces the key, and withdraws the previous one.
    pub fn rotate(&self) {
        self.shared.lock().unwrap().key = Key::generate();
    }

    pub fn set_down(&self, is_down: bool) {
        self.shared.lock().unwrap().is_down = is_down;
    }

    pub fn key_requests(&self) -> usize {
        self.shared.lock().unwrap().key_requests
    }

    /// Signs a token that is valid for an hour. `claims` add to the standard claims, or replace them.
    pub fn sign(&self, subject: &str, claims: Value) -> String {
        let now = unix_time();
        let mut all =
            json!({"iss": self.url, "aud": AUDIENCE, "sub": subject, "iat": now as u64, "exp": now + 3_600.0});
        all.as_object_mut().unwrap().extend(claims.as_object().unwrap().clone());
        let shared = self.shared.lock().unwrap();
        let header = json!({"alg": "ES256", "kid": shared.key.id});
        let message = format!("{}.{}", encode(header.to_string()), encode(all.to_string()));
        let signature = shared.key.pair.sign(&SystemRandom::new(), message.as_bytes()).unwrap();
        format!("{message}.{}", encode(signature))
    }

    pub fn sign_for(&self, subject: &str, lifetime: Duration) -> String {
        self.sign(subject, json!({"exp": unix_time() + lifetime.as_secs_f64()}))
    }
}

fn unix_time() -> f64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs_f64()
}

/// Parses `ISSUER:CLAIM=VALUE`.
pub fn token_credential(text: &str) -> v1::Credential {
    v1::Credential {
        kind: Some(v1::credential::Kind::Token(text.parse().expect(text))),
        ..v1::Credential::default()
    }
}

/// Replaces a file atomically, as the kubelet and secret managers do.
pub fn replace_file(path: &Path, contents: &str) {
    let new = path.with_extension("new");
    std::fs::write(&new, contents).unwrap();
    std::fs::rename(new, path).unwrap();
}
