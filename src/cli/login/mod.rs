//! `mainstem login` and `mainstem logout`.

mod renewal;
mod store;

use clap::Args;
use mainstem_oauth::{OAuthError, Provider};

pub(crate) use self::store::Login;

use self::store::Renewal;
use crate::client::proto::Issuer;
use crate::connect::{Connect, Globals};
use crate::failure::{Exit, Failure};
use crate::{context, output};

/// Log in to a context's cluster at an OpenID Connect provider
///
/// Prints a URL to open in any browser, also on another machine. Later commands of the context use the token, and renew it
/// if the provider allows that. Many providers do so only if the issuer has the scope `offline_access`.
///
/// The issuer needs a client ID; see `mainstem issuer add --client-id`. The tokens are stored with mode 0600 in
/// $XDG_CONFIG_HOME/mainstem/logins (or ~/.config/mainstem/logins).
#[derive(Debug, Args)]
pub struct LoginArgs {
    /// Issuer name, if the cluster offers several
    issuer: Option<String>,
    #[command(flatten)]
    connect: Connect,
}

/// Delete the tokens of a context's login
///
/// The provider is not notified. Commands that are already running continue until their token expires.
#[derive(Debug, Args)]
pub struct LogoutArgs {
    #[command(flatten)]
    connect: Connect,
}

fn provider_failure(error: OAuthError) -> Failure {
    let exit = match &error {
        OAuthError::Unavailable(_) => Exit::Unavailable,
        OAuthError::Rejected(_) => Exit::Denied,
        OAuthError::Endpoint
        | OAuthError::RedirectUri
        | OAuthError::Authority
        | OAuthError::Malformed
        | OAuthError::NoIdToken => Exit::Failed,
    };
    Failure::new(exit, error.to_string())
}

fn choose<'a>(issuers: &'a [Issuer], wanted: Option<&str>) -> Result<(&'a Issuer, Provider), Failure> {
    let mut offered: Vec<(&Issuer, Provider)> = Vec::new();
    for issuer in issuers {
        let provider = Provider::of(issuer).filter(Provider::has_device_flow);
        offered.extend(provider.map(|provider| (issuer, provider)));
    }
    if offered.is_empty() {
        let hint = "an administrator can add one with `mainstem issuer add NAME --url URL --audience AUDIENCE --client-id \
            ID`; its provider must offer the device flow";
        return Err(Failure::new(Exit::NotFound, "the cluster has no issuer to log in at").hint(hint));
    }
    let names = Vec::from_iter(offered.iter().map(|(issuer, _)| issuer.name.as_str())).join(", ");
    offered.retain(|(issuer, _)| wanted.is_none_or(|name| issuer.name == name));
    let failure = match offered.pop() {
        Some(only) if offered.is_empty() => return Ok(only),
        Some(_) => Failure::usage("the cluster has several issuers"),
        None => Failure::new(Exit::NotFound, "the cluster has no such issuer to log in at"),
    };
    Err(failure.hint(format!("run `mainstem login ISSUER` with one of: {names}")))
}

fn show_code(url: &str, code: &str) {
    output::status(format!("open {url}\nand enter or confirm the code {code}"));
}

impl LoginArgs {
    pub(crate) async fn run(self, globals: &Globals) -> Result<(), Failure> {
        let original = context::load(self.connect.login(globals)?.context())?;
        let target = self.connect.login_target(globals)?;
        let issuers = target.client.who_am_i().await?.login_issuers;
        let (issuer, provider) = choose(&issuers, self.issuer.as_deref())?;
        let client = provider.clone().into_client().map_err(provider_failure)?;
        let tokens = client.run_device_flow(show_code).await.map_err(provider_failure)?;
        let token = tokens.id_token.ok_or_else(|| provider_failure(OAuthError::NoIdToken))?;

        // A token that the cluster rejects must not replace a login that works.
        let login = &target.login;
        let client = login.with_candidate(&token, |path| target.with_token_file(path))?;
        let caller = client.who_am_i().await?;
        if caller.token_subject.is_empty() {
            let message = format!("the provider's token does not name the URL of issuer {}", issuer.name);
            return Err(Failure::new(Exit::Denied, message));
        }
        let renewal = tokens.refresh_token.map(|refresh_token| Renewal {
            refresh_token,
            audiences: [&issuer.audiences[..], std::slice::from_ref(&issuer.client_id)].concat(),
            provider,
        });
        let _lock = login.create_and_lock()?;
        // The context may have been removed since the login started, or may now name another cluster.
        if context::load(login.context())? != original {
            let message = format!("context {} was changed during the login", login.context());
            return Err(login.log_in_again(Failure::new(Exit::Failed, message)));
        }
        login.save(Some(&token), renewal.as_ref())?;
        output::status(format!("context {} is logged in as {}", login.context(), caller.user));
        if let Some(name) = target.overriding_variable {
            output::warning(format!("{name} overrides the login; run `unset {name}`"));
        }
        Ok(())
    }
}

impl LogoutArgs {
    pub(crate) fn run(self, globals: &Globals) -> Result<(), Failure> {
        let login = self.connect.login(globals)?;
        let state = if login.exists() {
            "is logged out"
        } else {
            "was not logged in"
        };
        login.remove()?;
        output::status(format!("context {} {state}", login.context()));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::client::proto::IssuerState;

    fn issuer(name: &str, device_endpoint: &str) -> Issuer {
        Issuer {
            name: name.into(),
            client_id: "mainstem".into(),
            state: Some(IssuerState {
                token_endpoint: "https://a.invalid/token".into(),
                device_authorization_endpoint: device_endpoint.into(),
                ..IssuerState::default()
            }),
            ..Issuer::default()
        }
    }

    #[test]
    fn issuer_must_be_named_only_if_several_offer_the_device_flow() {
        let device = "https://a.invalid/device";
        let all = [issuer("web", ""), issuer("a", device), issuer("b", device)];
        assert_eq!(choose(&all[..2], None).unwrap().0.name, "a");
        assert_eq!(choose(&all, Some("b")).unwrap().0.name, "b");
        let several = choose(&all, None).unwrap_err();
        assert_eq!(several.exit, Exit::Usage);
        assert!(several.hint.unwrap().ends_with("one of: a, b"));
        assert_eq!(choose(&all, Some("web")).unwrap_err().exit, Exit::NotFound);
        assert_eq!(choose(&all[..1], None).unwrap_err().exit, Exit::NotFound);
    }
}
