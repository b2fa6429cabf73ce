//! Renews the token of a login before it expires.
//!
//! A command renews the token when it starts, if half of its lifetime has passed. A running command waits for three
//! quarters. A short command therefore never exits during a renewal, which could lose a single-use refresh token.

use std::path::PathBuf;
use std::sync::Once;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use mainstem_oauth::Tokens;
use serde::Deserialize;
use serde_json::Value;

use super::provider_failure;
use super::store::{Login, Renewal};
use crate::failure::{Exit, Failure};
use crate::output;

/// The shares of a token's lifetime that are left when it is renewed.
const LEFT_AT_START: f64 = 0.5;
const LEFT_WHILE_RUNNING: f64 = 0.25;
/// The assumed lifetime of a token that does not say when it was issued.
const LIFETIME_DEFAULT_S: f64 = 300.0;

/// The unverified claims of a token.
#[derive(Deserialize)]
struct Claims {
    exp: f64,
    iat: Option<f64>,
    #[serde(default)]
    aud: Value,
}

impl Claims {
    fn of(token: &str) -> Option<Self> {
        let payload = URL_SAFE_NO_PAD.decode(token.split('.').nth(1)?).ok()?;
        serde_json::from_slice(&payload).ok()
    }

    fn lifetime_s(&self) -> f64 {
        self.iat.map_or(LIFETIME_DEFAULT_S, |issued| self.exp - issued)
    }

    /// Returns whether more than this share of the lifetime is left.
    fn has_left(&self, share: f64) -> bool {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        self.exp - now.as_secs_f64() > self.lifetime_s() * share
    }

    fn has_audience(&self, wanted: &str) -> bool {
        let mut list = self.aud.as_array().into_iter().flatten();
        self.aud.as_str() == Some(wanted) || list.any(|audience| audience.as_str() == Some(wanted))
    }
}

/// Returns the token of a refresh that the cluster accepts. Without a new ID token, that can be the access token.
fn usable_token<'a>(tokens: &'a Tokens, audiences: &[String]) -> Option<&'a str> {
    let is_accepted = |claims: Claims| audiences.iter().any(|audience| claims.has_audience(audience));
    let mut candidates = tokens.id_token.iter().chain([&tokens.access_token]);
    let token = candidates.find(|token| Claims::of(token).is_some_and(is_accepted))?;
    Some(token.as_str())
}

/// Blocks on a thread of its own, because the caller may be inside a runtime.
fn refresh(renewal: &Renewal) -> Result<Tokens, Failure> {
    let request = || -> Result<Tokens, Failure> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let tokens = runtime.block_on(async {
            let client = renewal.provider.clone().into_client()?;
            client.refresh(&renewal.refresh_token).await
        });
        tokens.map_err(provider_failure)
    };
    let result = std::thread::scope(|scope| scope.spawn(request).join());
    result.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

impl Login {
    fn claims(&self) -> Result<Claims, Failure> {
        Claims::of(&self.read_token()?).ok_or_else(|| {
            let message = format!("{} is damaged", self.token_path().display());
            self.log_in_again(Failure::new(Exit::Failed, message))
        })
    }

    /// Renews the token if at most `share` of its lifetime is left, and the provider allows that.
    fn renew(&self, share: f64) -> Result<(), Failure> {
        if self.claims()?.has_left(share) {
            return Ok(());
        }
        let _lock = match self.try_lock()? {
            Some(lock) => lock,
            // The holder may be waiting for a provider that hangs.
            None if self.claims()?.has_left(0.0) => return Ok(()),
            None => self.lock()?,
        };
        // Another command may have held the lock to renew it.
        if self.claims()?.has_left(share) {
            return Ok(());
        }
        let Some(mut renewal) = self.read_renewal()? else {
            return Ok(());
        };
        let tokens = refresh(&renewal)?;
        let Some(token) = usable_token(&tokens, &renewal.audiences) else {
            // The provider renews only tokens for other services, so further requests would be useless.
            return self.save(None, None);
        };
        if let Some(next) = &tokens.refresh_token {
            renewal.refresh_token.clone_from(next);
        }
        self.save(Some(token), Some(&renewal))
    }

    fn keep_renewing(&self) {
        let mut has_warned = false;
        loop {
            let lifetime_s = self.claims().map_or(0.0, |claims| claims.lifetime_s());
            std::thread::sleep(Duration::from_secs_f64((lifetime_s / 16.0).clamp(0.5, 15.0)));
            // The token is missing between a logout and the next login.
            if !self.exists() {
                continue;
            }
            let failure = self.renew(LEFT_WHILE_RUNNING).err();
            if let Some(failure) = failure.as_ref().filter(|_| !has_warned) {
                self.warn(failure);
            }
            has_warned = failure.is_some();
        }
    }

    fn warn(&self, failure: &Failure) {
        let (context, why) = (self.context(), &failure.message);
        output::warning(format!("cannot renew the login of context {context}: {why}"));
    }

    /// Returns a file with a valid token, and keeps renewing it while the process runs.
    pub fn token_file(&self) -> Result<PathBuf, Failure> {
        static RENEWER: Once = Once::new();

        let renewed = self.renew(LEFT_AT_START);
        let expired = format!("the login of context {} has expired", self.context());
        match (renewed, self.claims()?.has_left(0.0)) {
            (Ok(()), true) => {}
            (Err(failure), true) => self.warn(&failure),
            (Ok(()), false) => return Err(self.log_in_again(Failure::new(Exit::Denied, expired))),
            (Err(failure), false) if failure.exit == Exit::Unavailable => {
                return Err(failure
                    .context(expired)
                    .hint("try again when the provider is available"));
            }
            (Err(failure), false) => return Err(self.log_in_again(failure.context(expired))),
        }
        RENEWER.call_once(|| {
            let login = self.clone();
            std::thread::spawn(move || login.keep_renewing());
        });
        Ok(self.token_path())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;
    use crate::context::Context;

    fn token(claims: Value) -> String {
        format!("e30.{}.c2ln", URL_SAFE_NO_PAD.encode(claims.to_string()))
    }

    #[test]
    fn access_token_replaces_a_missing_id_token_only_if_the_cluster_accepts_it() {
        let [id, own, other] =
            [json!("m"), json!(["x", "m"]), json!("x")].map(|aud| token(json!({"exp": 1, "aud": aud})));
        let usable = |id_token: Option<&str>, access_token: &str| {
            let tokens = Tokens {
                id_token: id_token.map(str::to_owned),
                access_token: access_token.to_owned(),
                refresh_token: None,
            };
            usable_token(&tokens, &["m".to_owned()]).map(str::to_owned)
        };
        assert_eq!(usable(Some(&id), &own), Some(id.clone()));
        assert_eq!(usable(None, &own), Some(own.clone()));
        assert_eq!(usable(None, &other), None);
        assert_eq!(usable(None, "opaque"), None);
    }

    #[test]
    fn renewal_outlasts_a_logout() {
        let home = tempfile::tempdir().unwrap();
        let logged_out = Login::new(home.path(), "prod", &Context::default());
        let renewer = std::thread::spawn(move || logged_out.keep_renewing());
        std::thread::sleep(Duration::from_millis(600));
        assert!(!renewer.is_finished());
    }

    #[test]
    fn valid_token_does_not_wait_for_another_renewal() {
        let home = tempfile::tempdir().unwrap();
        let login = Login::new(home.path(), "prod", &Context::default());
        let _lock = login.create_and_lock().unwrap();
        let expiry = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs() + 3_600;
        login
            .save(Some(&token(json!({"iat": 1, "exp": expiry}))), None)
            .unwrap();
        let (sender, receiver) = std::sync::mpsc::channel();
        std::thread::spawn(move || sender.send(login.renew(LEFT_AT_START).is_ok()));
        assert_eq!(receiver.recv_timeout(Duration::from_secs(30)), Ok(true));
    }

    #[test]
    fn expired_login_is_an_error() {
        let home = tempfile::tempdir().unwrap();
        let login = Login::new(home.path(), "prod", &Context::default());
        drop(login.create_and_lock().unwrap());
        login.save(Some(&token(json!({"iat": 1, "exp": 2}))), None).unwrap();
        let failure = login.token_file().unwrap_err();
        assert_eq!(failure.exit, Exit::Denied);
        assert_eq!(failure.hint.unwrap(), "run `mainstem login --context prod`");
    }
}
