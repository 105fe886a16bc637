//! Parses the verb and resource of a request, as a kube-apiserver does.

use sluice_core::request::RequestInfo;
use sluice_core::status::Refusal;

use crate::pipeline::exchange::Exchange;
use crate::pipeline::layer::RequestStage;

pub(in crate::pipeline) struct Parse;

impl RequestStage for Parse {
    async fn run(&self, exchange: &mut Exchange) -> Result<(), Refusal> {
        let Exchange { request, trace, .. } = exchange;
        let info = RequestInfo::parse(request.method(), request.uri(), request.headers())
            .inspect_err(|_| trace.set_unparsed_request(request.method(), request.uri()))?;
        exchange.info.set(trace.set_request_info(info));
        Ok(())
    }
}
