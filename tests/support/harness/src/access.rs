//! Creates users and grants for tests of access control.

use mainstem_client::ApiKey;
use mainstem_client::proto as v1;

use super::Api;

/// Parses a grant of the form `ACTION[,ACTION] [NAMESPACE/]STREAM [SUBJECT]...`. The default subject is `>`.
pub fn grant(text: &str) -> v1::Grant {
    let mut words = text.split(' ');
    let action = |name: &str| v1::Action::from_str_name(&format!("ACTION_{}", name.to_uppercase())).expect(text);
    let actions = words.next().expect(text).split(',');
    let stream = words.next().expect(text);
    let (namespace, stream) = stream.split_once('/').unwrap_or(("default", stream));
    let subjects: Vec<_> = words.map(str::to_owned).collect();
    v1::Grant {
        actions: actions.map(|name| action(name).into()).collect(),
        namespace: namespace.into(),
        stream: stream.into(),
        subjects: if subjects.is_empty() {
            vec![">".into()]
        } else {
            subjects
        },
    }
}

/// Returns a user with grants in the form that [`grant`] parses.
pub fn user(name: &str, grants: &[&str]) -> v1::User {
    v1::User {
        name: name.into(),
        grants: grants.iter().map(|text| grant(text)).collect(),
        ..v1::User::default()
    }
}

impl Api {
    /// Creates a user exactly as given.
    pub async fn register(&self, user: v1::User) {
        let request = v1::CreateUserRequest {
            user: Some(user),
            ..Default::default()
        };
        self.access().create_user(request).await.expect("the user is created");
    }

    /// Creates a user with a new key, and returns the key.
    pub async fn create_user(&self, mut user: v1::User) -> ApiKey {
        let key = ApiKey::generate();
        user.credentials.push((&key).into());
        self.register(user).await;
        key
    }

    /// Creates a user with these grants, and returns a client that acts as the user.
    pub async fn as_new_user(&self, name: &str, grants: &[&str]) -> Api {
        self.with_key(&self.create_user(user(name, grants)).await)
    }

    pub async fn update_user(&self, name: &str, change: impl FnOnce(&mut v1::UpdateUserRequest)) {
        let mut request = v1::UpdateUserRequest {
            name: name.into(),
            ..Default::default()
        };
        change(&mut request);
        self.access().update_user(request).await.expect("the user is updated");
    }

    /// Registers or replaces an issuer, once the cluster's version allows that.
    pub async fn add_issuer(&self, issuer: v1::Issuer) {
        let request = v1::SetIssuerRequest {
            issuer: Some(issuer),
            replace: true,
            ..Default::default()
        };
        crate::until("the cluster supports issuers", async || {
            let Err(status) = self.access().set_issuer(request.clone()).await else {
                return true;
            };
            assert_eq!(
                crate::Failure::from(status.clone()).reason,
                "UPGRADE_BLOCKED",
                "{status}"
            );
            false
        })
        .await;
    }

    pub async fn set_mode(&self, mode: v1::AccessMode) {
        let request = v1::SetAccessModeRequest {
            mode: mode.into(),
            ..Default::default()
        };
        self.access().set_access_mode(request).await.expect("the mode is set");
    }
}
