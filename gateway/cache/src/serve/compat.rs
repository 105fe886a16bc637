//! Public items that remain only for programs written against earlier releases.

use std::sync::Arc;

use http::HeaderMap;
use sluice_core::context::RequestContext;
use sluice_core::request::RequestInfo;

use super::Outcome;
use super::queue::CapacityOnly;
use crate::cache::Cache;

impl Cache {
    /// As [`Cache::read`]. While `is_short_of_capacity` holds for the apiservers, consistent reads
    /// wait for the cache although forwarding them might be quicker.
    pub async fn read_with(
        self: &Arc<Self>,
        context: &RequestContext,
        info: &RequestInfo,
        headers: &HeaderMap,
        is_short_of_capacity: impl Fn() -> bool,
    ) -> Outcome {
        let admission = &mut CapacityOnly(is_short_of_capacity);
        self.read_under(context, info, headers, admission).await
    }
}
