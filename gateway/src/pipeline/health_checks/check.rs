//! Reduces a health check to what decides its result: the cluster, the caller, the path, `verbose` and
//! `exclude`.
//!
//! Only that much is sent for a shared result. Otherwise one anonymous client could give a balancer
//! its own error, as with an invalid `timeout`, or evade the bound with a random parameter.

use std::sync::Arc;

use bytes::Bytes;
use http::header::{AUTHORIZATION, USER_AGENT};
use http::{HeaderMap, HeaderValue, Method, Request, Response, Uri};
use sha2::{Digest as _, Sha256};
use sluice_core::body::Body;
use sluice_core::identity::UserInfo;
use sluice_core::request::RequestInfo;
use sluice_core::status::{ORIGIN_HEADER, Refusal, Stage};
use sluice_proxy::forward::{Options, forward};

use super::results::CheckResult;
use crate::pipeline::exchange::{AUDIT_ID, Exchange};

/// The response is one word, or a line for each check.
const RESPONSE_BYTES_MAX: usize = 16 * 1024;

/// Checks with equal keys get the same response from an apiserver.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Key {
    pub(super) cluster: Arc<str>,
    pub(super) user: Arc<UserInfo>,
    pub(super) impersonator: Option<Arc<UserInfo>>,
    /// The digest of the headers that an apiserver may authenticate. One user's tokens can differ in
    /// whether they are revoked.
    pub(super) credential: [u8; 32],
    pub(super) path: String,
    pub(super) is_verbose: bool,
    /// The `exclude` parameters, as they were written.
    pub(super) exclusions: Vec<String>,
}

/// A health check whose result can be shared.
pub(super) struct Check {
    pub(super) key: Key,
    headers: HeaderMap,
}

impl Check {
    pub(super) fn of(exchange: &Exchange) -> Self {
        let headers = identity_headers(exchange);
        let mut credential = Sha256::new();
        for (name, value) in &headers {
            for part in [name.as_str().as_bytes(), b":", value.as_bytes(), b"\n"] {
                credential.update(part);
            }
        }
        let query = exchange.info.uri().query().unwrap_or_default();
        let parameters = query.split('&');
        let exclusions = parameters.filter(|parameter| parameter.starts_with("exclude="));
        let caller = exchange.caller.name();
        let key = Key {
            cluster: Arc::clone(&exchange.route.name),
            user: Arc::clone(&caller.user),
            impersonator: caller.impersonator.clone(),
            credential: credential.finalize().into(),
            path: exchange.info.path().to_owned(),
            is_verbose: exchange.info.query_value("verbose").is_some(),
            exclusions: exclusions.map(str::to_owned).collect(),
        };
        Check { key, headers }
    }

    /// Forwards the check as the exchange's caller, and buffers the response.
    pub(super) fn send(self, exchange: &Exchange) -> impl Future<Output = CheckResult> + use<> {
        let route = Arc::clone(&exchange.route);
        let context = exchange.context();
        let options = Options::new(exchange.identity());
        async move {
            let failed = |cause: String| {
                Refusal::unavailable(Stage::Forward, format!("the health check failed: {cause}"))
            };
            let cluster = route.cluster();
            let cluster = cluster.ok_or_else(|| failed("there is no apiserver".to_owned()))?;
            let uri = self.key.uri().map_err(|error| failed(error.to_string()))?;
            let info = RequestInfo::parse(&Method::GET, &uri, &self.headers)?;
            let mut request = Request::new(Body::Empty);
            *request.uri_mut() = uri;
            *request.headers_mut() = self.headers;
            let agent = HeaderValue::from_static("sluice");
            request.headers_mut().insert(USER_AGENT, agent);
            let response = forward(cluster, &context, &info, options, request, &mut None).await?;
            let (mut parts, body) = response.into_parts();
            let body = body.collect_up_to(RESPONSE_BYTES_MAX).await;
            let body: Bytes = body.map_err(|error| failed(error.to_string()))?;
            // Each client gets the id of its own request.
            parts.headers.remove(AUDIT_ID);
            let origin = HeaderValue::from_static("health");
            parts.headers.insert(ORIGIN_HEADER, origin);
            Ok(Response::from_parts(parts, body))
        }
    }
}

impl Key {
    fn uri(&self) -> Result<Uri, http::uri::InvalidUri> {
        let mut parameters = self.exclusions.clone();
        parameters.extend(self.is_verbose.then(|| "verbose".to_owned()));
        if parameters.is_empty() {
            return self.path.parse();
        }
        format!("{}?{}", self.path, parameters.join("&")).parse()
    }
}

/// The request's bearer token, and its `Impersonate-*` headers if it may act as another user.
fn identity_headers(exchange: &Exchange) -> HeaderMap {
    let may_impersonate = exchange.caller.own_name().is_none();
    let mut kept = HeaderMap::new();
    for (name, value) in exchange.request.headers() {
        let is_token = name == AUTHORIZATION && is_bearer(value);
        if is_token || (may_impersonate && name.as_str().starts_with("impersonate-")) {
            kept.append(name, value.clone());
        }
    }
    kept
}

/// An apiserver ignores every other scheme, so such a request is anonymous.
fn is_bearer(value: &HeaderValue) -> bool {
    let mut words = value
        .as_bytes()
        .trim_ascii()
        .splitn(2, |byte| *byte == b' ');
    let scheme = words.next().unwrap_or_default();
    let token = words.next().unwrap_or_default();
    scheme.eq_ignore_ascii_case(b"bearer") && token.first().is_some_and(|byte| *byte != b' ')
}
