//! Administration of the issuers of tokens.

use super::{AccessHandler, required};
use crate::access::discover;
use crate::base::boxed;
use crate::control::AdminError;
use crate::machine::MetaRejection;
use crate::machine::meta::check_access_command;
use crate::model::access::check_role_name;
use crate::wire::access::token_match;
use crate::wire::internal::meta_command::Op;
use crate::wire::v1;
use crate::{Permission, RequestContext, ServiceError};

impl AccessHandler {
    /// Rejects a token match that names an unknown issuer. Restored users are not checked, because their issuer may be
    /// registered later.
    pub(super) async fn check_issuers(
        &self,
        context: &RequestContext,
        added: &[v1::Credential],
    ) -> Result<(), ServiceError> {
        let is_missing = |name: &str| self.control.view().access().issuer(name).is_none();
        // The catalog rejects an invalid name without repeating it.
        let find_missing = || {
            let names = added.iter().filter_map(token_match).map(|token| &token.issuer);
            names
                .filter(|name| check_role_name(name).is_ok())
                .find(|name| is_missing(name))
                .cloned()
        };
        if find_missing().is_none() {
            return Ok(());
        }
        self.admission.ensure_accepting_changes(context, Permission::Admin)?;
        self.control.catch_up().await?;
        match find_missing() {
            Some(name) => Err(AdminError::Refused(MetaRejection::IssuerNotFound { name }).into()),
            None => Ok(()),
        }
    }

    #[boxed]
    pub async fn set_issuer(
        &self,
        context: &RequestContext,
        request: v1::SetIssuerRequest,
    ) -> Result<v1::SetIssuerResponse, ServiceError> {
        self.admission.ensure_accepting_changes(context, Permission::Admin)?;
        let mut issuer = required(request.issuer, "issuer")?;
        let saved = issuer.state.take().filter(|_| request.restored);
        let (replace, restored) = (request.replace, request.restored);
        let op = |issuer: &v1::Issuer| {
            Op::SetIssuer(v1::SetIssuerRequest {
                issuer: Some(issuer.clone()),
                request_id: String::new(),
                replace,
                restored,
            })
        };
        check_access_command(&op(&issuer)).map_err(AdminError::Refused)?;
        self.control.catch_up().await?;
        // Other settings can be changed while the provider is down.
        let current = self.control.view().access().issuer(&issuer.name).cloned();
        if current.is_none_or(|current| replace && !current.has_same_provider(&issuer)) {
            let discovered = discover(&issuer, self.admission.now_us()).await;
            issuer.state = Some(match (discovered, saved) {
                (Ok(state), _) => state,
                (Err(_), Some(saved)) if issuer.jwks.is_empty() => saved,
                (Err(error), _) => return Err(error.into()),
            });
        }
        let (change, propagation) = self.change(context, request.request_id, Ok(op(&issuer))).await?;
        let stored = self.control.view().access().issuer(&issuer.name).cloned();
        issuer.state = issuer.state.take().or_else(|| stored?.state.clone());
        Ok(v1::SetIssuerResponse {
            issuer: Some(issuer),
            existed: change.existed,
            propagation,
        })
    }

    pub async fn list_issuers(
        &self,
        context: &RequestContext,
        _: v1::ListIssuersRequest,
    ) -> Result<v1::ListIssuersResponse, ServiceError> {
        let access = self.read_for_backup(context)?;
        let issuers = access.issuers().map(|issuer| v1::Issuer::clone(issuer)).collect();
        Ok(v1::ListIssuersResponse { issuers })
    }

    pub async fn delete_issuer(
        &self,
        context: &RequestContext,
        request: v1::DeleteIssuerRequest,
    ) -> Result<v1::DeleteIssuerResponse, ServiceError> {
        let op = Ok(Op::DeleteIssuer(request.name));
        let (_, propagation) = self.change(context, request.request_id, op).await?;
        Ok(v1::DeleteIssuerResponse { propagation })
    }
}
