//! Verifies signatures for `jsonwebtoken` with ring. It has only asymmetric algorithms, and cannot sign.

use jsonwebtoken::crypto::{CryptoProvider, JwtVerifier, KeyUtils};
use jsonwebtoken::errors::{ErrorKind, Result};
use jsonwebtoken::signature::{self, Verifier};
use jsonwebtoken::{Algorithm, DecodingKey, DecodingKeyKind};
use ring::signature::{
    self as schemes, RsaParameters, RsaPublicKeyComponents, UnparsedPublicKey, VerificationAlgorithm,
};

static PROVIDER: CryptoProvider = CryptoProvider {
    signer_factory: |_, _| Err(ErrorKind::UnsupportedAlgorithm.into()),
    verifier_factory: verifier,
    key_utils: KeyUtils::new_unimplemented(),
};

/// Installs the provider, unless that has been done.
pub(super) fn install() {
    let _ = PROVIDER.install_default();
}

#[derive(Clone, Copy)]
enum Scheme {
    Rsa(&'static RsaParameters),
    Curve(&'static dyn VerificationAlgorithm),
}

fn scheme(algorithm: Algorithm) -> Option<Scheme> {
    let schemes = [
        (Algorithm::RS256, Scheme::Rsa(&schemes::RSA_PKCS1_2048_8192_SHA256)),
        (Algorithm::RS384, Scheme::Rsa(&schemes::RSA_PKCS1_2048_8192_SHA384)),
        (Algorithm::RS512, Scheme::Rsa(&schemes::RSA_PKCS1_2048_8192_SHA512)),
        (Algorithm::PS256, Scheme::Rsa(&schemes::RSA_PSS_2048_8192_SHA256)),
        (Algorithm::PS384, Scheme::Rsa(&schemes::RSA_PSS_2048_8192_SHA384)),
        (Algorithm::PS512, Scheme::Rsa(&schemes::RSA_PSS_2048_8192_SHA512)),
        (Algorithm::ES256, Scheme::Curve(&schemes::ECDSA_P256_SHA256_FIXED)),
        (Algorithm::ES384, Scheme::Curve(&schemes::ECDSA_P384_SHA384_FIXED)),
        (Algorithm::EdDSA, Scheme::Curve(&schemes::ED25519)),
    ];
    let found = schemes.into_iter().find(|(known, _)| *known == algorithm);
    found.map(|(_, scheme)| scheme)
}

pub(super) fn is_supported(algorithm: Algorithm) -> bool {
    scheme(algorithm).is_some()
}

struct RingVerifier {
    algorithm: Algorithm,
    scheme: Scheme,
    key: DecodingKey,
}

fn verifier(algorithm: &Algorithm, key: &DecodingKey) -> Result<Box<dyn JwtVerifier>> {
    match scheme(*algorithm) {
        Some(scheme) if key.family() == algorithm.family() => Ok(Box::new(RingVerifier {
            algorithm: *algorithm,
            scheme,
            key: key.clone(),
        })),
        Some(_) | None => Err(ErrorKind::InvalidAlgorithm.into()),
    }
}

/// Some providers encode a number with a leading zero, which ring rejects.
pub(super) fn without_leading_zeros(number: &[u8]) -> &[u8] {
    &number[number.iter().take_while(|byte| **byte == 0).count()..]
}

impl Verifier<Vec<u8>> for RingVerifier {
    fn verify(&self, message: &[u8], signed: &Vec<u8>) -> std::result::Result<(), signature::Error> {
        let is_valid = match (self.scheme, self.key.kind()) {
            (Scheme::Rsa(parameters), DecodingKeyKind::RsaModulusExponent { n, e }) => {
                let (n, e) = (without_leading_zeros(n), without_leading_zeros(e));
                let key = RsaPublicKeyComponents { n, e };
                key.verify(parameters, message, signed).is_ok()
            }
            (Scheme::Curve(curve), DecodingKeyKind::SecretOrDer(point)) => {
                UnparsedPublicKey::new(curve, point).verify(message, signed).is_ok()
            }
            (Scheme::Rsa(_) | Scheme::Curve(_), _) => false,
        };
        if is_valid { Ok(()) } else { Err(signature::Error::new()) }
    }
}

impl JwtVerifier for RingVerifier {
    fn algorithm(&self) -> Algorithm {
        self.algorithm
    }
}
