//! A buffered request, which can be sent as it came, as a dry run, or pinned.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::header::{
    ACCEPT, ACCEPT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE, EXPECT, TRANSFER_ENCODING, WARNING,
};
use http::request::Parts;
use http::{HeaderValue, Method, Request, Response, StatusCode};
use sluice_core::body::{Body, BodyError};
use sluice_core::json;
use sluice_core::request::RequestInfo;
use sluice_core::status::{Refusal, Stage};

use super::Upstream;
use super::body::{JSON, SMALL_BYTES_MAX};
use super::query::Query;
use crate::live::LiveReader;
use crate::rules::{Decision, Denial, Operation, Reader as _, Receipt, is_terminating, uid};
use crate::{ClusterGuards, webhook};

/// A kube-apiserver's own limits.
const BODY_BYTES_MAX: usize = 3 << 20;
const BODY_TIMEOUT: Duration = Duration::from_secs(60);

/// What to send in place of the client's query and body.
#[derive(Clone)]
pub(super) struct Variant {
    /// `None` for the client's own bytes.
    pub(super) query: Option<Query>,
    pub(super) body: Bytes,
    /// Whether the body is now `application/json`, whatever it was.
    pub(super) is_json: bool,
}

pub(super) struct Call<'a> {
    upstream: &'a mut dyn Upstream,
    pub(super) reader: LiveReader<'a>,
    pub(super) guards: &'a ClusterGuards,
    pub(super) info: &'a RequestInfo,
    head: Parts,
    pub(super) query: Query,
    pub(super) body: Bytes,
}

impl<'a> Call<'a> {
    pub(super) async fn new(
        guards: &'a ClusterGuards,
        reader: LiveReader<'a>,
        info: &'a RequestInfo,
        request: Request<Body>,
        upstream: &'a mut dyn Upstream,
    ) -> Result<Self, Refusal> {
        let query = Query::parse(info.uri().query().unwrap_or_default())?;
        let (mut head, body) = request.into_parts();
        let refuse = |code, reason, why: &str| {
            let message = format!("the request body {why}; the request was not executed");
            Refusal::new(Stage::Request, code, reason, message)
        };
        let body =
            match tokio::time::timeout(BODY_TIMEOUT, body.collect_up_to(BODY_BYTES_MAX)).await {
                Ok(Ok(body)) => body,
                Ok(Err(BodyError::Cut(_))) => {
                    let code = StatusCode::PAYLOAD_TOO_LARGE;
                    return Err(refuse(
                        code,
                        "RequestEntityTooLarge",
                        "is larger than 3 MiB",
                    ));
                }
                Ok(Err(_)) => {
                    return Err(refuse(
                        StatusCode::BAD_REQUEST,
                        "BadRequest",
                        "is truncated",
                    ));
                }
                Err(_) => {
                    let code = StatusCode::REQUEST_TIMEOUT;
                    return Err(refuse(code, "Timeout", "did not arrive in time"));
                }
            };
        head.headers.remove(EXPECT);
        head.headers.remove(TRANSFER_ENCODING);
        Ok(Call {
            upstream,
            reader,
            guards,
            info,
            head,
            query,
            body,
        })
    }

    pub(super) fn is_patch(&self) -> bool {
        self.head.method == Method::PATCH
    }

    /// Whether the body may be decoded before the caller is authorized.
    pub(super) fn is_small(&self) -> bool {
        self.body.len() <= SMALL_BYTES_MAX
    }

    /// In lower case and without parameters; JSON if the request does not say.
    pub(super) fn media_type(&self) -> String {
        let value = self
            .head
            .headers
            .get(CONTENT_TYPE)
            .map(HeaderValue::as_bytes);
        let value = String::from_utf8_lossy(value.unwrap_or_default());
        match value.split(';').next().unwrap_or_default().trim() {
            "" => JSON.to_owned(),
            media_type => media_type.to_ascii_lowercase(),
        }
    }

    pub(super) fn original(&self) -> Variant {
        Variant {
            query: None,
            body: self.body.clone(),
            is_json: false,
        }
    }

    /// The client's request with the query as it was parsed, to be changed further.
    pub(super) fn derived(&self) -> Variant {
        Variant {
            query: Some(self.query.clone()),
            ..self.original()
        }
    }

    pub(super) async fn send_original(&mut self) -> Result<Response<Body>, Refusal> {
        let original = self.original();
        self.send(&original).await
    }

    pub(super) async fn send(&mut self, variant: &Variant) -> Result<Response<Body>, Refusal> {
        let request = self.request(variant)?;
        self.upstream.send(request).await
    }

    /// Sends a variant as a dry run, and asks for plain JSON. A DELETE with a body must also say so
    /// in the body, which replaces the options in the query.
    pub(super) async fn dry_run(&mut self, variant: &Variant) -> Result<Response<Body>, Refusal> {
        let mut variant = variant.clone();
        let query = variant.query.get_or_insert_with(|| self.query.clone());
        query.set("dryRun", "All");
        let mut request = self.request(&variant)?;
        request
            .headers_mut()
            .insert(ACCEPT, HeaderValue::from_static(JSON));
        request.headers_mut().remove(ACCEPT_ENCODING);
        self.upstream.dry_run(request).await
    }

    fn request(&self, variant: &Variant) -> Result<Request<Body>, Refusal> {
        let uri = match &variant.query {
            Some(query) => format!("{}{query}", self.info.uri().path()).parse(),
            None => Ok(self.info.uri().clone().into()),
        };
        let mut request = Request::new(match variant.body.is_empty() {
            true => Body::default(),
            false => Body::from(variant.body.clone()),
        });
        *request.uri_mut() =
            uri.map_err(|_| Refusal::bad_request(Stage::Request, "the URI is too long"))?;
        *request.method_mut() = self.head.method.clone();
        *request.version_mut() = self.head.version;
        let headers = request.headers_mut();
        headers.clone_from(&self.head.headers);
        headers.insert(CONTENT_LENGTH, variant.body.len().into());
        if variant.is_json {
            headers.insert(CONTENT_TYPE, HeaderValue::from_static(JSON));
        }
        Ok(request)
    }

    /// Acts on a decision: denies the request, or sends `variant` and refunds it if it is rejected.
    pub(super) async fn execute(
        &mut self,
        op: &Operation<'_>,
        decision: Decision,
        variant: &Variant,
    ) -> Result<Response<Body>, Refusal> {
        self.guards.record(op, &decision).await;
        let observed: Vec<_> = (decision.observed.iter())
            .map(|it| Arc::clone(&it.guard))
            .collect();
        self.upstream.record(&observed, &decision.overridden);
        if let Some(denial) = decision.denial {
            return Err(refusal(op, denial));
        }
        let sent = self.send(variant).await;
        let status = sent.as_ref().map_or_else(|it| it.code, Response::status);
        // After a server error the change may have happened, so it stays charged.
        if status.is_client_error() && !self.is_overtaken(op, status, &decision.receipt).await {
            self.guards.release(&decision.receipt).await;
        }
        let mut response = sent?;
        if !status.is_client_error() {
            for warning in decision.observed.iter().filter_map(warning) {
                response.headers_mut().append(WARNING, warning);
            }
        }
        Ok(response)
    }

    /// Whether a deletion failed because another request for the same object came first. That one
    /// was not charged, so this charge must stay. Requests that share a write leave together, which
    /// makes this likely.
    async fn is_overtaken(
        &mut self,
        op: &Operation<'_>,
        status: StatusCode,
        receipt: &Receipt,
    ) -> bool {
        if self.guards.sharing().is_none()
            || op.is_collection()
            || !matches!(status, StatusCode::NOT_FOUND | StatusCode::CONFLICT)
        {
            return false;
        }
        let Some(counted) = receipt.counted().next() else {
            return false;
        };
        let live = self.reader.get(op.object()).await;
        !matches!(live, Ok(Some(it)) if uid(&it) == counted && !is_terminating(&it))
    }

    /// Passes on the response to a dry run that failed. If the guards' own webhook denied it, that
    /// is the denial of this request, and is counted and logged as such.
    pub(super) async fn rejected(
        &mut self,
        op: &Operation<'_>,
        response: Response<Body>,
    ) -> Result<Response<Body>, Refusal> {
        if response.status() != StatusCode::FORBIDDEN {
            return Ok(response);
        }
        let (head, body) = response.into_parts();
        let Ok(body) = body.collect_up_to(BODY_BYTES_MAX).await else {
            let message =
                "the apiserver rejected a dry run of this request, and its response broke off";
            return Err(Refusal::new(
                Stage::Forward,
                head.status,
                "Forbidden",
                message,
            ));
        };
        let status = json::read(&body).unwrap_or_default();
        let denial = webhook::denial_in(&status);
        match denial
            .and_then(|(guard, message)| self.guards.table.denied_by_webhook(op, guard, message))
        {
            Some(decision) => {
                let original = self.original();
                self.execute(op, decision, &original).await
            }
            None => Ok(Response::from_parts(head, body.into())),
        }
    }

    /// Handles a request that cannot be checked. The caller must be known to be authorized.
    pub(super) async fn unverified(
        &mut self,
        op: &Operation<'_>,
        why: &str,
    ) -> Result<Response<Body>, Refusal> {
        let case = self.guards.table.unverifiable(op, why);
        let decision = self.guards.decide(case).await;
        let original = self.original();
        self.execute(op, decision, &original).await
    }
}

fn refusal(op: &Operation<'_>, denial: Denial) -> Refusal {
    let (code, reason) = match denial.is_temporary {
        true => (StatusCode::TOO_MANY_REQUESTS, "TooManyRequests"),
        false => (StatusCode::FORBIDDEN, "Forbidden"),
    };
    let retry_after = denial.retry_after(op.subresource);
    let mut refusal = Refusal::new(Stage::Authz, code, reason, denial.message);
    refusal.retry_after = retry_after;
    refusal.rule = Some(denial.guard.to_string());
    refusal
}

/// A header that kubectl prints as a warning.
fn warning(denial: &Denial) -> Option<HeaderValue> {
    let text = denial.message.replace('\\', "\\\\").replace('"', "\\\"");
    HeaderValue::try_from(format!("299 - \"{text}\"")).ok()
}
