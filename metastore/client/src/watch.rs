//! The request that opens a watch stream.

use futures_util::{Stream, StreamExt as _, stream};
use sluice_metastore::etcd::client::etcdserverpb as pb;
use tonic::Request;

/// The request for a stream with this one watch.
pub fn one_watch(create: pb::WatchCreateRequest) -> Request<impl Stream<Item = pb::WatchRequest>> {
    let create = pb::WatchRequest {
        request_union: Some(pb::watch_request::RequestUnion::CreateRequest(create)),
    };
    // The stream of requests stays open as long as the responses are read.
    let requests = stream::iter([create]).chain(stream::pending());
    let mut request = Request::new(requests);
    // A member cut off from its cluster must end the stream rather than be silent.
    let yes = tonic::metadata::MetadataValue::from_static("true");
    request.metadata_mut().insert("hasleader", yes);
    request
}
