//! Authorizes and counts each call on a connection.
//!
//! The client's permission is decided when it connects. A call then costs a table lookup and a few
//! counters, and normally takes no lock shared with other connections.

use std::sync::Arc;

use http::request::Parts;
use http::{HeaderMap, HeaderValue, header};
use parking_lot::Mutex;
use tonic::{Code, Status};

use super::access::Permission;
use super::calls::Requests;
use super::methods::{self, Method, Shape};
use super::shared::Shared;
use super::{errors, forwarded};

/// The header with the client library's version.
const CLIENT_VERSION: &str = "client-api-version";
/// Set to `true` by clients that prefer an error to a response from a member without a leader.
const REQUIRE_LEADER: &str = "hasleader";
const GRPC_STATUS: &str = "grpc-status";

/// The client of one connection.
pub(crate) struct ClientSession {
    shared: Arc<Shared>,
    permission: Permission,
    /// The version that the client declared last.
    version: Mutex<Option<ClientVersion>>,
}

/// A version header, and the request counters of that version.
struct ClientVersion {
    header: HeaderValue,
    requests: Arc<Requests>,
}

/// What to do with a request.
pub(crate) enum Entry {
    /// A plain HTTP request, which is not counted.
    Plain,
    /// An authorized gRPC call, whose end must be counted.
    Call(CallRecorder),
    Refused(Status),
}

impl ClientSession {
    pub(crate) fn new(shared: Arc<Shared>, permission: Permission) -> Self {
        ClientSession {
            shared,
            permission,
            version: Mutex::default(),
        }
    }

    /// Counts and authorizes a request. It is rejected with `PermissionDenied` by the client's
    /// permission, or with `Unavailable` if it requires a leader and the store has failed.
    pub(crate) fn enter(&self, parts: &mut Parts) -> Entry {
        let Some((method_index, method)) = methods::of(parts.uri.path()) else {
            if is_grpc(&parts.headers) {
                return Entry::Refused(unknown(parts.uri.path()));
            }
            return Entry::Plain;
        };
        self.shared.calls.started(method_index);
        let mut recorder = CallRecorder {
            shared: Arc::clone(&self.shared),
            method_index,
            is_over: false,
        };
        match self.admit(method, parts) {
            Ok(()) => Entry::Call(recorder),
            Err(refusal) => {
                recorder.ended(refusal.code());
                Entry::Refused(refusal)
            }
        }
    }

    /// As [`ClientSession::enter`], for a request that a follower has forwarded.
    pub(crate) fn enter_forwarded(&self, parts: &mut Parts) -> Entry {
        match forwarded::accept(&self.shared.store, parts) {
            Ok(()) => self.enter(parts),
            Err(refusal) => Entry::Refused(refusal.status()),
        }
    }

    fn admit(&self, method: &Method, parts: &mut Parts) -> Result<(), Status> {
        self.count(method, &parts.headers)?;
        if self.shared.store.has_failed() {
            let required = parts.headers.get(REQUIRE_LEADER);
            if required.is_some_and(|value| value == "true") {
                return Err(errors::no_leader());
            }
        }
        self.permission
            .admit(method.effect, &mut parts.extensions)?;
        if self.shared.store.has_corrupt_alarm() && method.is_write_of_data() {
            return Err(errors::corrupt());
        }
        Ok(())
    }

    fn count(&self, method: &Method, headers: &HeaderMap) -> Result<(), Status> {
        let declared = headers.get(CLIENT_VERSION);
        let mut last = self.version.lock();
        let requests = match (&*last, declared) {
            (Some(version), Some(declared)) if version.header == *declared => &version.requests,
            _ => {
                let declared = declared.cloned();
                let declared = declared.unwrap_or(HeaderValue::from_static("unknown"));
                let Ok(name) = std::str::from_utf8(declared.as_bytes()) else {
                    return Err(errors::invalid_client_version());
                };
                let requests = self.shared.calls.requests_of(name);
                let version = last.insert(ClientVersion {
                    header: declared,
                    requests,
                });
                &version.requests
            }
        };
        match method.shape {
            Shape::Unary => requests.unary.add(1),
            Shape::ServerStream | Shape::BidiStream => requests.stream.add(1),
        }
        Ok(())
    }
}

/// grpc-go's error for an unknown service or method.
fn unknown(path: &str) -> Status {
    let path = path.trim_start_matches('/');
    let (service, call) = path.split_once('/').unwrap_or((path, ""));
    let is_known = methods::METHODS.iter().any(|one| one.names().0 == service);
    Status::unimplemented(if is_known {
        format!("unknown method {call} for service {service}")
    } else {
        format!("unknown service {service}")
    })
}

fn is_grpc(headers: &HeaderMap) -> bool {
    let kind = headers.get(header::CONTENT_TYPE);
    kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"))
}

/// The gRPC status in headers or trailers, if there is one.
pub(crate) fn code_of(headers: &HeaderMap) -> Option<Code> {
    let value = headers.get(GRPC_STATUS)?;
    Some(Code::from_bytes(value.as_bytes()))
}

/// Counts the end of a call. If it is dropped first, the call counts as cancelled.
pub(crate) struct CallRecorder {
    shared: Arc<Shared>,
    method_index: usize,
    is_over: bool,
}

impl CallRecorder {
    /// Counts the status code. Only the first call has an effect.
    pub(crate) fn ended(&mut self, code: Code) {
        if !std::mem::replace(&mut self.is_over, true) {
            self.shared.calls.ended(self.method_index, code);
        }
    }
}

impl Drop for CallRecorder {
    fn drop(&mut self) {
        self.ended(Code::Cancelled);
    }
}
