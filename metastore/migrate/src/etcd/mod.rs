//! The way to somebody else's etcd API: addresses, certificates, a connection, a watch.
//!
//! For a store that is moved, and for replicas that count together. It knows neither of them, and
//! keeps nothing.

mod access;
mod dial;

use futures_util::{Stream, StreamExt as _, stream};
use sluice_metastore::etcd::client::etcdserverpb as pb;
use tonic::Request;

#[doc(hidden)]
pub use access::Address;
pub use access::{Access, AccessError, TlsFiles};
#[doc(hidden)]
pub use dial::open;

/// The request for a stream with this one watch.
#[doc(hidden)]
pub fn one_watch(create: pb::WatchCreateRequest) -> Request<impl Stream<Item = pb::WatchRequest>> {
    let create = pb::WatchRequest {
        request_union: Some(pb::watch_request::RequestUnion::CreateRequest(create)),
    };
    // The stream of requests stays open as long as the answers are read.
    let requests = stream::iter([create]).chain(stream::pending());
    let mut request = Request::new(requests);
    // A member cut off from its cluster must end the stream rather than be silent.
    let yes = tonic::metadata::MetadataValue::from_static("true");
    request.metadata_mut().insert("hasleader", yes);
    request
}
