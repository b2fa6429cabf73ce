//! Authentication with an API key or a token, and management of users, roles, issuers and quotas.

use std::path::Path;

use super::admin::{request_id, required};
use super::config::GRPC_MESSAGE_BYTES_MAX;
use super::connection::{Bearer, Channel, Idempotency, Secret};
use super::error::ClientError;
use crate::message;
use crate::wire::v1;
use crate::wire::v1::access_service_client::AccessServiceClient;
use crate::wire::v1::shared_user_service_client::SharedUserServiceClient;
use crate::{ApiKey, Client};

/// Number of users or roles per page. One user can have many grants, so a page of 1,000 could exceed the message limit.
const PAGE_SIZE: u32 = 200;

fn access(channel: Channel) -> AccessServiceClient<Channel> {
    AccessServiceClient::new(channel).max_decoding_message_size(GRPC_MESSAGE_BYTES_MAX)
}

fn shared_users(channel: Channel) -> SharedUserServiceClient<Channel> {
    SharedUserServiceClient::new(channel)
}

impl Client {
    /// Like [`connect`](Self::connect), but authenticates with an API key. Fails if the server rejects the key.
    ///
    /// Each address must be a loopback address or start with `https://`. For other TLS settings, use
    /// [`with_key`](Self::with_key).
    pub async fn connect_with_key(addresses: &str, key: ApiKey) -> Result<Self, ClientError> {
        let client = Self::for_addresses(addresses)?.with_key(key)?;
        client.server_info().await?;
        Ok(client)
    }

    /// Returns a client with the same settings that sends `key` with every request. It has its own connections.
    ///
    /// The key is sent only over TLS or to a loopback address. If a configured address is neither, this method fails
    /// with the reason [`INSECURE_KEY`](crate::reason::INSECURE_KEY). Discovered addresses that are neither are not
    /// used.
    ///
    /// ```no_run
    /// use mainstem_client::{ApiKey, Client, ClientConfig, TlsConfig};
    ///
    /// # fn example() -> Result<(), Box<dyn std::error::Error>> {
    /// let key = ApiKey::parse(&std::fs::read_to_string("billing.key")?)?;
    /// let mut config = ClientConfig::new(["n1.example.com:7411"]);
    /// config.tls = Some(TlsConfig::default());
    /// let client = Client::new(config)?.with_key(key)?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn with_key(&self, key: ApiKey) -> Result<Self, ClientError> {
        self.with_bearer(Bearer::new(&key, false))
    }

    /// Like [`with_key`](Self::with_key), but also sends the key to other hosts without TLS. Anyone who can observe the
    /// network can then read the key.
    pub fn with_insecure_key(&self, key: ApiKey) -> Result<Self, ClientError> {
        self.with_bearer(Bearer::new(&key, true))
    }

    /// Like [`with_key`](Self::with_key), for the key in a file.
    ///
    /// The client reads the file again every second, and keeps its key while the file is unusable. If the new key belongs to
    /// the same user, running sessions move to it without an interruption.
    pub fn with_key_file(&self, path: impl AsRef<Path>) -> Result<Self, ClientError> {
        self.with_bearer(Bearer::from_file(path.as_ref(), Secret::Key, false)?)
    }

    /// Like [`with_key_file`](Self::with_key_file), but also sends the key to other hosts without TLS.
    pub fn with_insecure_key_file(&self, path: impl AsRef<Path>) -> Result<Self, ClientError> {
        self.with_bearer(Bearer::from_file(path.as_ref(), Secret::Key, true)?)
    }

    /// Like [`with_key_file`](Self::with_key_file), for a token of a registered issuer, such as a projected Kubernetes
    /// service-account token. While the file has an expired token, the client retries as if its servers were unavailable.
    pub fn with_token_file(&self, path: impl AsRef<Path>) -> Result<Self, ClientError> {
        self.with_bearer(Bearer::from_file(path.as_ref(), Secret::Token, false)?)
    }

    /// Like [`with_token_file`](Self::with_token_file), but also sends the token to other hosts without TLS.
    pub fn with_insecure_token_file(&self, path: impl AsRef<Path>) -> Result<Self, ClientError> {
        self.with_bearer(Bearer::from_file(path.as_ref(), Secret::Token, true)?)
    }

    fn with_bearer(&self, bearer: Bearer) -> Result<Self, ClientError> {
        Ok(Client {
            connection: self.connection.with_bearer(bearer)?,
            ..self.clone()
        })
    }

    /// Returns this client's user and effective grants, and the cluster's access mode.
    pub async fn who_am_i(&self) -> Result<v1::WhoAmIResponse, ClientError> {
        let call = async |c| access(c).who_am_i(self.request(v1::WhoAmIRequest::default())).await;
        self.connection.call(Idempotency::Safe, call).await
    }

    /// Changes the access mode. To close a cluster, this client must be authenticated as an administrator.
    pub async fn set_access_mode(&self, mode: v1::AccessMode) -> Result<v1::SetAccessModeResponse, ClientError> {
        let request = message!(v1::SetAccessModeRequest {
            mode: mode.into(),
            request_id: request_id(),
        });
        let call = async |c| access(c).set_access_mode(self.request(request.clone())).await;
        self.connection.call(Idempotency::Safe, call).await
    }

    /// Returns the requests that were denied, or that a closed cluster would have denied.
    pub async fn access_report(&self) -> Result<v1::GetAccessReportResponse, ClientError> {
        let request = v1::GetAccessReportRequest::default();
        let call = async |c| access(c).get_access_report(self.request(request)).await;
        self.connection.call(Idempotency::Safe, call).await
    }

    /// Creates a user. Succeeds with `existed` set if an identical user exists.
    ///
    /// To give the user a key, generate one with [`ApiKey::generate`] and add `Credential::from(&key)`. The cluster
    /// stores only a hash, so save the key before this call.
    pub async fn create_user(&self, user: v1::User) -> Result<v1::CreateUserResponse, ClientError> {
        self.send_user(user, false).await
    }

    /// Creates a user. `restored` omits the credentials that the cluster has withdrawn.
    pub(crate) async fn send_user(
        &self,
        user: v1::User,
        restored: bool,
    ) -> Result<v1::CreateUserResponse, ClientError> {
        let request = message!(v1::CreateUserRequest {
            user: Some(user),
            restored,
            request_id: request_id(),
        });
        let call = async |c| access(c).create_user(self.request(request.clone())).await;
        self.connection.call(Idempotency::Safe, call).await
    }

    /// Returns a user.
    pub async fn get_user(&self, name: &str) -> Result<v1::User, ClientError> {
        let request = message!(v1::GetUserRequest { name: name.to_owned() });
        let call = async |c| access(c).get_user(self.request(request.clone())).await;
        required(self.connection.call(Idempotency::Safe, call).await?.user)
    }

    /// Lists the users that would lose access if this cluster replaced the cluster `from` as the writer of `streams`,
    /// each given as `NAMESPACE/NAME`. With `forced`, the clients of `from` are assumed to connect to this cluster.
    pub async fn failover_lockouts(
        &self,
        from: &str,
        streams: Vec<String>,
        forced: bool,
    ) -> Result<v1::ListLockoutsResponse, ClientError> {
        let cluster = from.to_owned();
        let request = message!(v1::ListLockoutsRequest {
            cluster,
            streams,
            forced,
        });
        let call = async |c| shared_users(c).list_lockouts(self.request(request.clone())).await;
        self.connection.call(Idempotency::Safe, call).await
    }

    /// Creates the users that the linked cluster `from` still carries from before this cluster was rebuilt.
    pub async fn restore_users(&self, from: &str) -> Result<v1::RestoreUsersResponse, ClientError> {
        let request = message!(v1::RestoreUsersRequest {
            cluster: from.to_owned(),
        });
        let call = async |c| shared_users(c).restore_users(self.request(request.clone())).await;
        self.connection.call(Idempotency::Safe, call).await
    }

    /// Turns the users that this cluster carries from the linked cluster `from` into local users, with their credentials.
    pub async fn adopt_users(&self, from: &str) -> Result<v1::RestoreUsersResponse, ClientError> {
        let request = message!(v1::RestoreUsersRequest { cluster: from.into() });
        let call = async |c| shared_users(c).adopt_users(self.request(request.clone())).await;
        self.connection.call(Idempotency::Safe, call).await
    }

    /// Lists all users, fetching every page.
    pub async fn list_users(&self) -> Result<Vec<v1::User>, ClientError> {
        self.fetch_users(false).await
    }

    /// Like [`list_users`](Self::list_users), but omits the grants that are carried from a linked cluster.
    pub async fn list_users_with_local_grants(&self) -> Result<Vec<v1::User>, ClientError> {
        self.fetch_users(true).await
    }

    async fn fetch_users(&self, local_grants_only: bool) -> Result<Vec<v1::User>, ClientError> {
        let mut all = Vec::new();
        let mut page_token = String::new();
        loop {
            let request = message!(v1::ListUsersRequest {
                local_grants_only,
                page_size: PAGE_SIZE,
                page_token,
            });
            let call = async |c| access(c).list_users(self.request(request.clone())).await;
            let mut page = self.connection.call(Idempotency::Safe, call).await?;
            all.append(&mut page.users);
            if page.next_page_token.is_empty() {
                return Ok(all);
            }
            page_token = page.next_page_token;
        }
    }

    /// Changes a user's roles, grants, credentials or quota atomically. The request ID is filled in.
    ///
    /// The response lists the nodes that have not confirmed the change. A revoked key may still work on those nodes.
    pub async fn update_user(&self, mut request: v1::UpdateUserRequest) -> Result<v1::UpdateUserResponse, ClientError> {
        request.request_id = request_id();
        let call = async |c| access(c).update_user(self.request(request.clone())).await;
        self.connection.call(Idempotency::Safe, call).await
    }

    /// Deletes a user and its credentials.
    pub async fn delete_user(&self, name: &str) -> Result<v1::Propagation, ClientError> {
        let request = message!(v1::DeleteUserRequest {
            name: name.to_owned(),
            request_id: request_id(),
        });
        let call = async |c| access(c).delete_user(self.request(request.clone())).await;
        required(self.connection.call(Idempotency::Safe, call).await?.propagation)
    }

    /// Creates a role. Succeeds with `existed` set if an identical role exists.
    pub async fn create_role(&self, role: v1::Role) -> Result<v1::CreateRoleResponse, ClientError> {
        let request = message!(v1::CreateRoleRequest {
            role: Some(role),
            request_id: request_id(),
        });
        let call = async |c| access(c).create_role(self.request(request.clone())).await;
        self.connection.call(Idempotency::Safe, call).await
    }

    /// Lists all roles, including the built-in ones, fetching every page.
    pub async fn list_roles(&self) -> Result<Vec<v1::Role>, ClientError> {
        let mut all = Vec::new();
        let mut page_token = String::new();
        loop {
            let request = message!(v1::ListRolesRequest {
                page_size: PAGE_SIZE,
                page_token,
            });
            let call = async |c| access(c).list_roles(self.request(request.clone())).await;
            let mut page = self.connection.call(Idempotency::Safe, call).await?;
            all.append(&mut page.roles);
            if page.next_page_token.is_empty() {
                return Ok(all);
            }
            page_token = page.next_page_token;
        }
    }

    /// Changes a role's grants atomically. The request ID is filled in.
    pub async fn update_role(&self, mut request: v1::UpdateRoleRequest) -> Result<v1::UpdateRoleResponse, ClientError> {
        request.request_id = request_id();
        let call = async |c| access(c).update_role(self.request(request.clone())).await;
        self.connection.call(Idempotency::Safe, call).await
    }

    /// Deletes a role. Fails while a user has the role.
    pub async fn delete_role(&self, name: &str) -> Result<v1::Propagation, ClientError> {
        let request = message!(v1::DeleteRoleRequest {
            name: name.to_owned(),
            request_id: request_id(),
        });
        let call = async |c| access(c).delete_role(self.request(request.clone())).await;
        required(self.connection.call(Idempotency::Safe, call).await?.propagation)
    }

    /// Registers an issuer of tokens. Succeeds with `existed` set if it exists with the same settings.
    pub async fn add_issuer(&self, issuer: v1::Issuer) -> Result<v1::SetIssuerResponse, ClientError> {
        self.send_issuer(message!(v1::SetIssuerRequest { issuer: Some(issuer) }))
            .await
    }

    /// Registers an issuer, or replaces all settings of the existing one.
    pub async fn replace_issuer(&self, issuer: v1::Issuer) -> Result<v1::SetIssuerResponse, ClientError> {
        let request = message!(v1::SetIssuerRequest {
            issuer: Some(issuer),
            replace: true,
        });
        self.send_issuer(request).await
    }

    pub(crate) async fn send_issuer(
        &self,
        mut request: v1::SetIssuerRequest,
    ) -> Result<v1::SetIssuerResponse, ClientError> {
        request.request_id = request_id();
        let call = async |c| access(c).set_issuer(self.request(request.clone())).await;
        self.connection.call(Idempotency::Safe, call).await
    }

    /// Lists all issuers with their current keys.
    pub async fn list_issuers(&self) -> Result<Vec<v1::Issuer>, ClientError> {
        let request = v1::ListIssuersRequest::default();
        let call = async |c| access(c).list_issuers(self.request(request)).await;
        match self.connection.call(Idempotency::Safe, call).await {
            // A cluster with such a node has not reached the version that allows issuers.
            Err(error) if error.code == tonic::Code::Unimplemented => Ok(Vec::new()),
            response => Ok(response?.issuers),
        }
    }

    /// Deletes an issuer, and ends the sessions of its tokens.
    pub async fn delete_issuer(&self, name: &str) -> Result<v1::Propagation, ClientError> {
        let request = message!(v1::DeleteIssuerRequest {
            name: name.to_owned(),
            request_id: request_id(),
        });
        let call = async |c| access(c).delete_issuer(self.request(request.clone())).await;
        required(self.connection.call(Idempotency::Safe, call).await?.propagation)
    }

    /// Replaces the quota of the namespace that `quota` names, or by default of this client's namespace. A quota
    /// without limits removes the existing one.
    pub async fn set_namespace_quota(&self, mut quota: v1::NamespaceQuota) -> Result<v1::Propagation, ClientError> {
        if quota.namespace.is_empty() {
            quota.namespace = self.namespace();
        }
        let request = message!(v1::SetNamespaceQuotaRequest {
            quota: Some(quota),
            request_id: request_id(),
        });
        let call = async |c| access(c).set_namespace_quota(self.request(request.clone())).await;
        required(self.connection.call(Idempotency::Safe, call).await?.propagation)
    }

    /// Lists the namespaces that have a quota, with their current usage.
    pub async fn namespace_quotas(&self) -> Result<Vec<v1::NamespaceUsage>, ClientError> {
        let request = v1::ListNamespaceQuotasRequest::default();
        let call = async |c| access(c).list_namespace_quotas(self.request(request)).await;
        Ok(self.connection.call(Idempotency::Safe, call).await?.namespaces)
    }
}
