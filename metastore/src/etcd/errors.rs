//! All of etcd's status codes and error messages.
//!
//! etcd's client library and kube-apiserver recognize errors by their exact message, so the right
//! code alone is not enough. Messages that etcd does not have start with `sluice:`.

use tonic::{Code, Status};

use super::forwarded::Refusal;
use crate::Error;
use crate::faults::{Fault, injected};

pub(crate) const COMPACTED: &str = "etcdserver: mvcc: required revision has been compacted";
const FUTURE: &str = "etcdserver: mvcc: required revision is a future revision";
const EMPTY_KEY: &str = "etcdserver: key is not provided";
const KEY_NOT_FOUND: &str = "etcdserver: key not found";
const TOO_MANY_OPS: &str = "etcdserver: too many operations in txn request";
const DUPLICATE_KEY: &str = "etcdserver: duplicate key given in txn request";
const TOO_LARGE: &str = "etcdserver: request is too large";
const TOO_MANY_REQUESTS: &str = "etcdserver: too many requests";
const NO_SPACE: &str = "etcdserver: mvcc: database space exceeded";
const LEASE_NOT_FOUND: &str = "etcdserver: requested lease not found";
const LEASE_EXISTS: &str = "etcdserver: lease already exists";
const LEASE_TTL_TOO_LARGE: &str = "etcdserver: too large lease TTL";
const TIMED_OUT: &str = "etcdserver: request timed out";
const STOPPED: &str = "etcdserver: server stopped";
const CORRUPT: &str = "etcdserver: corrupt cluster";
/// etcd's client sends a write to its next endpoint after this message, so it is only for a request
/// that was certainly not executed. See `isSafeRetryMutableRPC` there.
const NOT_SENT: &str = "there is no connection available";
/// Reasons for rejecting a watch, which the client library returns unchanged.
pub(crate) const WATCH_ID_TAKEN: &str = "mvcc: duplicate watch ID provided on the WatchStream";
/// See [`WATCH_ID_TAKEN`].
pub(crate) const WATCH_RANGE_EMPTY: &str = "mvcc: watcher range is empty";
/// See [`WATCH_ID_TAKEN`].
pub(crate) const WATCHES_TOO_MANY: &str =
    "sluice: too many watches on one stream: open another connection";

/// The gRPC status of a store error.
pub(crate) fn status(error: &Error) -> Status {
    let (code, text) = match error {
        Error::Compacted { .. } if injected(Fault::WrongText) => (Code::OutOfRange, "compacted"),
        Error::Compacted { .. } => (Code::OutOfRange, COMPACTED),
        Error::Future { .. } => (Code::OutOfRange, FUTURE),
        Error::EmptyKey => (Code::InvalidArgument, EMPTY_KEY),
        Error::DuplicateKey => (Code::InvalidArgument, DUPLICATE_KEY),
        Error::TooManyOps { .. } => (Code::InvalidArgument, TOO_MANY_OPS),
        Error::TooLarge { .. } => (Code::InvalidArgument, TOO_LARGE),
        Error::KeyNotFound => (Code::InvalidArgument, KEY_NOT_FOUND),
        Error::LeaseNotFound => (Code::NotFound, LEASE_NOT_FOUND),
        Error::LeaseExists => (Code::FailedPrecondition, LEASE_EXISTS),
        Error::LeaseTtlTooLarge => (Code::OutOfRange, LEASE_TTL_TOO_LARGE),
        Error::NoSpace => (Code::ResourceExhausted, NO_SPACE),
        Error::Overloaded => (Code::ResourceExhausted, TOO_MANY_REQUESTS),
        // Clients know this message as an unknown outcome.
        Error::Uncertain { .. } => (Code::Unavailable, TIMED_OUT),
        // `Import` cannot occur while serving a request.
        Error::Stopped { .. } | Error::Io { .. } | Error::Import { .. } => {
            (Code::Unavailable, STOPPED)
        }
        Error::CutOff { .. } => (Code::Unavailable, NOT_SENT),
        Error::NotLeader => return Refusal::NotLeader.status(),
        Error::Corrupt { .. } => (Code::DataLoss, CORRUPT),
    };
    Status::new(code, text)
}

pub(crate) fn empty_key() -> Status {
    Status::invalid_argument(EMPTY_KEY)
}

/// etcd also returns this for a transaction operation without a request.
pub(crate) fn key_not_found() -> Status {
    Status::invalid_argument(KEY_NOT_FOUND)
}

pub(crate) fn value_provided() -> Status {
    Status::invalid_argument("etcdserver: value is provided")
}

pub(crate) fn lease_provided() -> Status {
    Status::invalid_argument("etcdserver: lease is provided")
}

pub(crate) fn too_many_ops() -> Status {
    Status::invalid_argument(TOO_MANY_OPS)
}

pub(crate) fn invalid_sort() -> Status {
    Status::invalid_argument("etcdserver: invalid sort option")
}

pub(crate) fn too_large() -> Status {
    Status::invalid_argument(TOO_LARGE)
}

/// grpc-go's message for a request that is too large to read.
pub(crate) fn message_too_large(bytes: u32, limit: usize) -> Status {
    Status::resource_exhausted(format!(
        "grpc: received message larger than max ({bytes} vs. {limit})"
    ))
}

pub(crate) fn too_many_requests() -> Status {
    Status::resource_exhausted(TOO_MANY_REQUESTS)
}

/// grpc-go's message for a response that is too large to send.
pub(crate) fn response_too_large(bytes: usize, bytes_max: usize) -> Status {
    Status::resource_exhausted(format!(
        "grpc: trying to send message larger than max ({bytes} vs. {bytes_max})"
    ))
}

pub(crate) fn timed_out() -> Status {
    Status::unavailable(TIMED_OUT)
}

pub(crate) fn stopped() -> Status {
    Status::unavailable(STOPPED)
}

pub(crate) fn auth_not_enabled() -> Status {
    Status::failed_precondition("etcdserver: authentication is not enabled")
}

pub(crate) fn member_not_found() -> Status {
    Status::not_found("etcdserver: member not found")
}

pub(crate) fn bad_transferee() -> Status {
    Status::failed_precondition("etcdserver: bad leader transferee")
}

pub(crate) fn member_not_learner() -> Status {
    Status::failed_precondition("etcdserver: can only promote a learner member")
}

pub(crate) fn member_bad_urls() -> Status {
    Status::invalid_argument("etcdserver: given member URLs are invalid")
}

/// etcd's error for a membership change that would lose the quorum. etcd sends it as `Unknown`.
pub(crate) fn members_too_few() -> Status {
    Status::unknown("etcdserver: re-configuration failed due to not enough started members")
}

pub(crate) fn downgrade_format() -> Status {
    Status::invalid_argument("etcdserver: wrong downgrade target version format")
}

pub(crate) fn downgrade_target() -> Status {
    Status::invalid_argument("etcdserver: invalid downgrade target version")
}

pub(crate) fn no_leader() -> Status {
    Status::unavailable("etcdserver: no leader")
}

pub(crate) fn corrupt() -> Status {
    Status::data_loss(CORRUPT)
}

pub(crate) fn invalid_client_version() -> Status {
    Status::invalid_argument("etcdserver: invalid client api version")
}

pub(crate) fn permission_denied() -> Status {
    Status::permission_denied("etcdserver: permission denied")
}

pub(crate) fn root_user_not_found() -> Status {
    Status::failed_precondition("etcdserver: root user does not exist")
}

pub(crate) fn user_empty() -> Status {
    Status::invalid_argument("etcdserver: user name is empty")
}

pub(crate) fn user_not_found() -> Status {
    Status::failed_precondition("etcdserver: user name not found")
}

pub(crate) fn role_empty() -> Status {
    Status::invalid_argument("etcdserver: role name is empty")
}

pub(crate) fn role_not_found() -> Status {
    Status::failed_precondition("etcdserver: role name not found")
}

/// An etcd call that this store does not support. Clients recognize only etcd's message, so the
/// reason goes to the log.
pub(crate) fn not_capable(why: &str) -> Status {
    tracing::info!(why, "rejected an unsupported call");
    Status::failed_precondition("etcdserver: not capable")
}

/// etcd's errors for options that streamed lists do not support.
pub(crate) fn stream_sort_unsupported() -> Status {
    Status::unimplemented("RangeStream does not support custom sort orders")
}

/// See [`stream_sort_unsupported`].
pub(crate) fn stream_bounds_unsupported() -> Status {
    Status::unimplemented("RangeStream does not support revision filters")
}
