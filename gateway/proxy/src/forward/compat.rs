//! Public items that remain only for programs written against earlier releases.

use std::sync::Arc;

use http::{Request, Response};
use sluice_core::body::Body;
use sluice_core::context::RequestContext;
use sluice_core::status::Refusal;

use super::{Hints, Shape, run, with_served};
use crate::upstream::Cluster;

/// As [`forward`](super::forward), for a request whose shape is known.
///
/// # Errors
/// A [`Refusal`] of stage `forward` if no endpoint responded.
pub async fn forward_shaped(
    cluster: &Arc<Cluster>,
    ctx: &RequestContext,
    shape: Shape,
    request: Request<Body>,
) -> Result<Response<Body>, Refusal> {
    let mut served = None;
    let hints = Hints {
        access: None,
        is_bulk: shape.list_kind != 0,
        is_lease_update: false,
        may_be_compressed: false,
        affinity: None,
        list: None,
    };
    let response = run(cluster, ctx, shape, hints, None, request, &mut served).await?;
    Ok(with_served(response, served))
}
