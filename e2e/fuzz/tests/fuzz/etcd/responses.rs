//! Sends a request to the server, applies it to the model, and compares the responses.

use bytes::Bytes;
use prost::Message;
use sluice_metastore::etcd::client::etcdserverpb as pb;
use tonic::{Code, Status};

use pb::response_op::Response as OpResponse;

use super::connection::Connection;
use super::model::{self, ExpectedError, Model};
use super::requests::{EncodedRequest, EtcdRequest};

/// The gRPC code that etcd returns with an error message.
fn code(text: &str) -> Code {
    match text {
        model::COMPACTED | model::FUTURE | model::TTL_TOO_LARGE => Code::OutOfRange,
        model::NO_LEASE => Code::NotFound,
        model::LEASE_EXISTS => Code::FailedPrecondition,
        _ => Code::InvalidArgument,
    }
}

impl EtcdRequest {
    /// Sends the request and compares the response with the model's. Returns whether it succeeded.
    pub(crate) async fn send_and_check(
        self,
        connection: &Connection,
        model: &mut Model,
    ) -> Result<bool, String> {
        let bytes = self.bytes();
        EncodedRequest {
            bytes,
            request: self,
        }
        .send_and_check(connection, model)
        .await
    }
}

impl EncodedRequest {
    pub(crate) async fn send_and_check(
        self,
        connection: &Connection,
        model: &mut Model,
    ) -> Result<bool, String> {
        let path = self.request.path();
        let response = match &self.request {
            EtcdRequest::Stream(_) => connection.stream(path, self.bytes.clone()).await,
            _ => connection.call(path, self.bytes.clone()).await,
        };
        let succeeded = response.is_ok();
        let before = model.revision();
        let comparison = match &self.request {
            EtcdRequest::Range(request) => check_equal(response, model.range(request), model),
            EtcdRequest::Stream(request) => check_range_stream(response, request, model),
            EtcdRequest::Put(request) => check_equal(response, model.put(request), model),
            EtcdRequest::Delete(request) => check_equal(response, model.delete(request), model),
            EtcdRequest::Txn(request) => check_equal(response, model.txn(request), model),
            EtcdRequest::Compact(request) => {
                let result = model.compact(request.revision);
                check_equal(
                    response,
                    result.map(|()| pb::CompactionResponse::default()),
                    model,
                )
            }
            EtcdRequest::Grant(request) => check_grant(response, request, model),
            EtcdRequest::Revoke(request) => {
                let result = model.revoke(request.id);
                check_equal(
                    response,
                    result.map(|()| pb::LeaseRevokeResponse::default()),
                    model,
                )
            }
            EtcdRequest::TimeToLive(request) => check_time_to_live(response, request, model),
            EtcdRequest::Leases(_) => check_lease_list(response, model),
            EtcdRequest::Malformed(..) if succeeded => {
                Err("a malformed message was accepted".to_owned())
            }
            EtcdRequest::Malformed(..) => Ok(()),
        };
        comparison.map_err(|why| {
            format!(
                "{:?} at revision {before}, compacted at {}: {why}",
                self.request, model.compacted
            )
        })?;
        Ok(succeeded)
    }
}

/// A response message that has a header.
trait WithHeader: Message + Default + PartialEq + std::fmt::Debug {
    /// Removes all headers, also nested ones, and returns the revision of the outermost.
    fn strip_headers(&mut self) -> i64;
}

fn take(header: &mut Option<pb::ResponseHeader>) -> i64 {
    header.take().map_or(-1, |header| header.revision)
}

macro_rules! with_header {
    ($($kind:ty),+) => {$(
        impl WithHeader for $kind {
            fn strip_headers(&mut self) -> i64 {
                take(&mut self.header)
            }
        }
    )+};
}

with_header!(
    pb::RangeResponse,
    pb::PutResponse,
    pb::DeleteRangeResponse,
    pb::CompactionResponse,
    pb::LeaseGrantResponse,
    pb::LeaseRevokeResponse,
    pb::LeaseTimeToLiveResponse,
    pb::LeaseLeasesResponse
);

impl WithHeader for pb::TxnResponse {
    fn strip_headers(&mut self) -> i64 {
        for result in &mut self.responses {
            match &mut result.response {
                Some(OpResponse::ResponseRange(result)) => drop(result.strip_headers()),
                Some(OpResponse::ResponsePut(result)) => drop(result.strip_headers()),
                Some(OpResponse::ResponseDeleteRange(result)) => drop(result.strip_headers()),
                Some(OpResponse::ResponseTxn(result)) => drop(result.strip_headers()),
                None => {}
            }
        }
        take(&mut self.header)
    }
}

fn check_error(status: &Status, ExpectedError(texts): &ExpectedError) -> Result<(), String> {
    let text = status.message();
    if texts.contains(&text) && status.code() == code(text) {
        return Ok(());
    }
    Err(format!(
        "rejected with {:?} {text:?} instead of one of {texts:?}",
        status.code()
    ))
}

/// Decodes a response and checks its revision. Returns `None` if it is the expected error.
fn read<T: WithHeader>(
    response: Result<Bytes, Status>,
    expected_error: Option<&ExpectedError>,
    revision: i64,
) -> Result<Option<T>, String> {
    match (response, expected_error) {
        (Err(status), Some(expected_error)) => check_error(&status, expected_error).map(|()| None),
        (Err(status), None) => Err(format!(
            "rejected: {:?} {}",
            status.code(),
            status.message()
        )),
        (Ok(_), Some(ExpectedError(texts))) => Err(format!(
            "succeeded instead of failing with one of {texts:?}"
        )),
        (Ok(bytes), None) => {
            let mut read =
                T::decode(bytes).map_err(|e| format!("cannot decode the response: {e}"))?;
            let found = read.strip_headers();
            if found != revision {
                return Err(format!(
                    "the header has revision {found} instead of {revision}"
                ));
            }
            Ok(Some(read))
        }
    }
}

fn check_equal<T: WithHeader>(
    response: Result<Bytes, Status>,
    expected: Result<T, ExpectedError>,
    model: &Model,
) -> Result<(), String> {
    let read = read::<T>(response, expected.as_ref().err(), model.revision())?;
    match (read, expected) {
        (Some(read), Ok(expected)) if read != expected => {
            Err(format!("returned {read:?} instead of {expected:?}"))
        }
        _ => Ok(()),
    }
}

/// `RangeStream` returns the same as `Range`, but need not support sorting or revision filters.
fn check_range_stream(
    response: Result<Bytes, Status>,
    request: &pb::RangeRequest,
    model: &Model,
) -> Result<(), String> {
    match response {
        Err(status) if status.code() == Code::Unimplemented => {
            let bounds = [
                request.min_mod_revision,
                request.max_mod_revision,
                request.min_create_revision,
                request.max_create_revision,
            ];
            let is_supported = request.sort_order == 0 && bounds == [0; 4];
            if is_supported {
                return Err(format!("rejected: {}", status.message()));
            }
            Ok(())
        }
        response => check_equal(response, model.range(request), model),
    }
}

fn check_grant(
    response: Result<Bytes, Status>,
    request: &pb::LeaseGrantRequest,
    model: &mut Model,
) -> Result<(), String> {
    let expected = model.grant(request);
    let expected_error = expected.as_ref().err();
    let read = read::<pb::LeaseGrantResponse>(response, expected_error, model.revision())?;
    let (Some(read), Ok(ttl)) = (read, expected) else {
        return Ok(());
    };
    // An ID of zero lets the server choose one.
    let is_valid_id = if request.id == 0 {
        read.id > 0 && !model.leases.contains_key(&read.id)
    } else {
        read.id == request.id
    };
    if !is_valid_id || read.ttl != ttl || !read.error.is_empty() {
        return Err(format!("granted {read:?}, expected a TTL of {ttl}"));
    }
    model.leases.insert(read.id, ttl);
    Ok(())
}

fn check_time_to_live(
    response: Result<Bytes, Status>,
    request: &pb::LeaseTimeToLiveRequest,
    model: &Model,
) -> Result<(), String> {
    let mut read =
        read::<pb::LeaseTimeToLiveResponse>(response, None, model.revision())?.unwrap_or_default();
    read.keys.sort();
    let mut expected = pb::LeaseTimeToLiveResponse {
        id: request.id,
        ttl: -1,
        ..Default::default()
    };
    if let Some(ttl) = model.leases.get(&request.id) {
        expected.granted_ttl = *ttl;
        // A real etcd's clock keeps running.
        let is_close = (ttl - 3..=*ttl).contains(&read.ttl);
        expected.ttl = if is_close { read.ttl } else { *ttl };
        let attached = model
            .now()
            .values()
            .filter(|kv| kv.lease == request.id && request.keys);
        expected.keys = attached.map(|kv| kv.key.clone()).collect();
    }
    if read != expected {
        return Err(format!("returned {read:?} instead of {expected:?}"));
    }
    Ok(())
}

fn check_lease_list(response: Result<Bytes, Status>, model: &Model) -> Result<(), String> {
    let read = read::<pb::LeaseLeasesResponse>(response, None, model.revision())?;
    let mut ids: Vec<i64> = read
        .unwrap_or_default()
        .leases
        .iter()
        .map(|l| l.id)
        .collect();
    ids.sort_unstable();
    let expected: Vec<i64> = model.leases.keys().copied().collect();
    if ids != expected {
        return Err(format!("leases {ids:?} instead of {expected:?}"));
    }
    Ok(())
}
