//! The APIs for ACLs, which Mainstem replaces with grants.
//!
//! A Kafka broker without an authorizer gives the same responses, so administration tools continue after them.

use kafka_protocol::messages::create_acls_response::AclCreationResult;
use kafka_protocol::messages::delete_acls_response::DeleteAclsFilterResult;
use kafka_protocol::messages::{
    CreateAclsRequest, CreateAclsResponse, DeleteAclsRequest, DeleteAclsResponse, DescribeAclsRequest,
    DescribeAclsResponse,
};

use crate::error::Code;
use crate::request::{Request, text};

const NO_ACLS: &str = "Mainstem has no ACLs; manage grants with `mainstem user`";

impl Request<'_> {
    pub async fn describe_acls(&self, _: DescribeAclsRequest) -> DescribeAclsResponse {
        DescribeAclsResponse::default()
            .with_error_code(Code::SecurityDisabled.code())
            .with_error_message(Some(text(NO_ACLS)))
    }

    pub async fn create_acls(&self, request: CreateAclsRequest) -> CreateAclsResponse {
        let result = AclCreationResult::default()
            .with_error_code(Code::SecurityDisabled.code())
            .with_error_message(Some(text(NO_ACLS)));
        CreateAclsResponse::default().with_results(vec![result; request.creations.len()])
    }

    pub async fn delete_acls(&self, request: DeleteAclsRequest) -> DeleteAclsResponse {
        let result = DeleteAclsFilterResult::default()
            .with_error_code(Code::SecurityDisabled.code())
            .with_error_message(Some(text(NO_ACLS)));
        DeleteAclsResponse::default().with_filter_results(vec![result; request.filters.len()])
    }
}
