//! The Watch service, which multiplexes many watches on one stream.
//!
//! The response stream advances its cursors only when the connection polls it. A slow client
//! therefore fills no queue, and with no second task, the created, event, progress and cancelled
//! responses cannot be reordered.

mod active;
pub(crate) mod progress_queue;
mod stream;

use std::pin::Pin;
use std::sync::Arc;

use futures_util::Stream;
use tonic::{Request, Response, Status, Streaming};

use super::proto::etcdserverpb as pb;
use super::proto::etcdserverpb::watch_server::Watch;
use super::shared::Shared;

pub(crate) struct WatchService(pub(crate) Arc<Shared>);

#[tonic::async_trait]
impl Watch for WatchService {
    type WatchStream = Pin<Box<dyn Stream<Item = Result<pb::WatchResponse, Status>> + Send>>;

    async fn watch(
        &self,
        request: Request<Streaming<pb::WatchRequest>>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let sender = stream::Sender::new(Arc::clone(&self.0), request.into_inner());
        let responses = futures_util::stream::unfold(Some(sender), |sender| async {
            let mut sender = sender?;
            match sender.next().await {
                Ok(response) => Some((Ok(response), Some(sender))),
                Err(Some(status)) => Some((Err(status), None)),
                Err(None) => None,
            }
        });
        Ok(Response::new(Box::pin(responses)))
    }
}
