//! The cryptography and the protocol versions of Mainstem's TLS connections.

use std::sync::Arc;

use rustls::crypto::CryptoProvider;
use rustls::server::{ClientCertVerifierBuilder, WebPkiClientVerifier};
use rustls::{ClientConfig, ConfigBuilder, RootCertStore, ServerConfig, WantsVerifier};

/// Returns the provider of the process, and installs it first if necessary. tonic and reqwest use the installed one.
pub fn provider() -> Arc<CryptoProvider> {
    #[expect(
        deprecated,
        reason = "ring has no post-quantum key exchange, but our other dependencies use it, and aws-lc would be a second library"
    )]
    let ring = rustls::crypto::ring::default_provider();
    // This fails only if a provider is already installed.
    let _ = ring.install_default();
    Arc::clone(CryptoProvider::get_default().expect("a provider is installed"))
}

/// Starts the configuration of a client.
pub fn client() -> ConfigBuilder<ClientConfig, WantsVerifier> {
    ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .expect("ring supports the default versions")
}

/// Starts the configuration of a server.
pub fn server() -> ConfigBuilder<ServerConfig, WantsVerifier> {
    ServerConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .expect("ring supports the default versions")
}

/// Starts the configuration of a verifier of client certificates.
pub fn client_verifier(roots: Arc<RootCertStore>) -> ClientCertVerifierBuilder {
    WebPkiClientVerifier::builder_with_provider(roots, provider())
}
