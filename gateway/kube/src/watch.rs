//! One watch request. Resuming and relisting are the caller's decisions.

use http::{Extensions, StatusCode};
use sluice_core::body::Body;
use sluice_objects::raw::{self, Encoding, Event, Status};

use crate::client::next_chunk;
use crate::{Client, Collection, Error, Framer};

/// An open watch. It does not borrow its client, and is cancelled when dropped.
#[derive(Debug)]
pub struct Watch {
    body: Body,
    extensions: Extensions,
    encoding: Encoding,
    framer: Framer,
}

impl Client<'_> {
    /// Watches for events after a resource version, with bookmarks. The apiserver closes the watch
    /// after `seconds`.
    ///
    /// # Errors
    /// The watch did not start. An expired version is usually the first error of [`Watch::next`].
    pub async fn watch(
        self,
        collection: &Collection,
        resource_version: &str,
        seconds: u64,
    ) -> Result<Watch, Error> {
        let request = collection
            .request
            .clone()
            .param("watch", true)
            .param("allowWatchBookmarks", true)
            .param("resourceVersion", resource_version)
            .param("timeoutSeconds", seconds);
        self.in_time(async {
            let response = self.open(request, None).await?;
            if response.status() != StatusCode::OK {
                let failed = self.read(response).await?;
                return Err(Error::of_status(failed.status, Status::read(&failed.body)));
            }
            let (parts, body) = response.into_parts();
            Ok(Watch {
                body,
                extensions: parts.extensions,
                encoding: collection.encoding,
                framer: Framer::new(collection.encoding, self.limits.bytes),
            })
        })
        .await
    }
}

impl Watch {
    /// The next event; `None` when the apiserver has closed the watch. Safe to cancel.
    ///
    /// # Errors
    /// Any error ends the watch. An `ERROR` event is [`Error::Status`].
    pub async fn next(&mut self) -> Result<Option<Event>, Error> {
        loop {
            if let Some(frame) = self.framer.pop()? {
                return raw::event(self.encoding, &frame)?
                    .map(Some)
                    .map_err(failure);
            }
            match next_chunk(&mut self.body).await? {
                Some(chunk) => self.framer.push(chunk),
                None => return Ok(None),
            }
        }
    }

    /// What the transport attached to the response, such as the endpoint that serves it.
    #[must_use]
    pub fn extensions(&self) -> &Extensions {
        &self.extensions
    }
}

fn failure(status: Status) -> Error {
    let code = StatusCode::from_u16(status.code).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    Error::of_status(code, status)
}
