//! The Auth service. The store has no users; clients are authorized by certificate, in
//! [`super::access`].
//!
//! Each call responds like an etcd without users. Only calls that would create a user or role are
//! rejected as unsupported.

use std::sync::Arc;

use tonic::{Request, Response, Status};

use super::errors;
use super::proto::etcdserverpb as pb;
use super::proto::etcdserverpb::auth_server::Auth;
use super::shared::Shared;

const NO_USERS: &str =
    "users and roles are not supported: access is by the common name of the client certificate";

pub(crate) struct AuthService(pub(crate) Arc<Shared>);

/// Generates the service from a list of calls that succeed and a list of calls that fail.
macro_rules! auth_without_users {
    (answered {
        $($call:ident: $request:ident -> $response:ident { $($field:ident: $value:expr),* };)*
    }
    refused { $($refused:ident: $asked:ident -> $never:ident = $why:expr;)* }) => {
        #[tonic::async_trait]
        impl Auth for AuthService {
            $(async fn $call(
                &self,
                _request: Request<pb::$request>,
            ) -> Result<Response<pb::$response>, Status> {
                let header = self.0.header_now();
                Ok(Response::new(pb::$response { header, $($field: $value),* }))
            })*

            $(async fn $refused(
                &self,
                request: Request<pb::$asked>,
            ) -> Result<Response<pb::$never>, Status> {
                let why: fn(&pb::$asked) -> Status = $why;
                Err(why(request.get_ref()))
            })*
        }
    };
}

auth_without_users! {
    answered {
        auth_status: AuthStatusRequest -> AuthStatusResponse { enabled: false, auth_revision: 1 };
        // Authentication is already off, which etcd also reports as success.
        auth_disable: AuthDisableRequest -> AuthDisableResponse {};
        user_list: AuthUserListRequest -> AuthUserListResponse { users: Vec::new() };
        role_list: AuthRoleListRequest -> AuthRoleListResponse { roles: Vec::new() };
    }
    refused {
        authenticate: AuthenticateRequest -> AuthenticateResponse = |_| errors::auth_not_enabled();
        auth_enable: AuthEnableRequest -> AuthEnableResponse = |_| errors::root_user_not_found();
        user_add: AuthUserAddRequest -> AuthUserAddResponse = |request| {
            if request.name.is_empty() {
                return errors::user_empty();
            }
            errors::not_capable(NO_USERS)
        };
        user_get: AuthUserGetRequest -> AuthUserGetResponse = |_| errors::user_not_found();
        user_delete: AuthUserDeleteRequest -> AuthUserDeleteResponse = |_| errors::user_not_found();
        user_change_password: AuthUserChangePasswordRequest -> AuthUserChangePasswordResponse =
            |_| errors::user_not_found();
        user_grant_role: AuthUserGrantRoleRequest -> AuthUserGrantRoleResponse =
            |_| errors::user_not_found();
        user_revoke_role: AuthUserRevokeRoleRequest -> AuthUserRevokeRoleResponse =
            |_| errors::user_not_found();
        role_add: AuthRoleAddRequest -> AuthRoleAddResponse = |request| {
            if request.name.is_empty() {
                return errors::role_empty();
            }
            errors::not_capable(NO_USERS)
        };
        role_get: AuthRoleGetRequest -> AuthRoleGetResponse = |_| errors::role_not_found();
        role_delete: AuthRoleDeleteRequest -> AuthRoleDeleteResponse = |_| errors::role_not_found();
        role_grant_permission: AuthRoleGrantPermissionRequest -> AuthRoleGrantPermissionResponse =
            |_| errors::role_not_found();
        role_revoke_permission: AuthRoleRevokePermissionRequest -> AuthRoleRevokePermissionResponse =
            |_| errors::role_not_found();
    }
}
