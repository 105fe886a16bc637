//! What a feed does after each response, in each state of the endpoint that gave it.

use super::source::SourceError;
use crate::upstream::Upstream;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum EndpointState {
    /// It is ready, and neither ejected nor drained.
    Usable,
    /// It is not, and neither is any other, so it gets clients' requests. It may well serve them.
    LastResort,
    /// It has restarted, and may not have loaded its roles and custom resources.
    Starting,
    /// It is not usable, and another endpoint is.
    Standby,
}

impl EndpointState {
    pub(super) async fn of(cluster: &dyn Upstream, endpoint: &str) -> Self {
        let is_starting = cluster.is_endpoint_starting(endpoint).await;
        let usable = cluster.usable_endpoints();
        let is_usable = usable.iter().any(|it| **it == *endpoint);
        match (is_usable, is_starting) {
            (false, _) if !usable.is_empty() => EndpointState::Standby,
            (_, true) => EndpointState::Starting,
            (true, false) => EndpointState::Usable,
            (false, false) => EndpointState::LastResort,
        }
    }
}

/// If no endpoint resumes the feed, the greatest of their actions decides.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ResumeAction {
    /// Keep the contents and try again. They may be served under `staleFor`.
    Outage,
    /// Keep the contents and try again. An apiserver works, so they are not served meanwhile.
    Retry,
    /// The resource or the gateway's right is gone. Drop the contents.
    Refused,
    /// The contents cannot be continued. List again.
    Relist,
}

impl ResumeAction {
    /// `response` is `None` for a watch that was closed without an error.
    pub(super) fn of(response: Option<&SourceError>, state: EndpointState) -> Self {
        use ResumeAction::{Outage, Refused, Relist, Retry};
        use SourceError as E;
        let [usable, last_resort, starting, standby] = match response {
            Some(E::Unreachable(_) | E::NotReady) => [Outage, Outage, Outage, Outage],
            // The apiserver may serve everybody but the gateway.
            Some(E::Rejected(401)) => [Retry, Retry, Retry, Retry],
            None | Some(E::Rejected(_)) => [Retry, Outage, Outage, Outage],
            Some(E::Forbidden | E::NotFound) => [Refused, Refused, Outage, Outage],
            // Only an apiserver that has read the resource reports a 410, so it can list it too.
            Some(E::Expired) => [Relist, Relist, Relist, Outage],
            Some(E::Malformed(_)) => [Relist, Relist, Relist, Relist],
        };
        match state {
            EndpointState::Usable => usable,
            EndpointState::LastResort => last_resort,
            EndpointState::Starting => starting,
            EndpointState::Standby => standby,
        }
    }
}

#[cfg(test)]
mod tests {
    use http::StatusCode;

    use super::EndpointState::{LastResort, Standby, Starting, Usable};
    use super::ResumeAction::{Outage, Refused, Relist, Retry};
    use super::*;

    fn action(code: u16, state: EndpointState) -> ResumeAction {
        let error = sluice_kube::Error::Status {
            code: StatusCode::from_u16(code).unwrap(),
            reason: String::new(),
            message: String::new(),
        };
        ResumeAction::of((code != 200).then(|| error.into()).as_ref(), state)
    }

    #[test]
    fn each_status_has_an_action_in_each_state() {
        let rows: [(&[u16], _); 5] = [
            (&[200, 400, 429, 500], [Retry, Outage, Outage, Outage]),
            (&[401], [Retry; 4]),
            (&[403, 404, 406], [Refused, Refused, Outage, Outage]),
            (&[410], [Relist, Relist, Relist, Outage]),
            (&[502, 503, 504], [Outage; 4]),
        ];
        for (codes, expected) in rows {
            for code in codes {
                let states = [Usable, LastResort, Starting, Standby];
                assert_eq!(states.map(|it| action(*code, it)), expected, "{code}");
            }
        }
    }

    #[test]
    fn the_endpoint_that_gets_clients_requests_decides() {
        let round = |responses: [(u16, EndpointState); 2]| {
            responses
                .map(|(code, state)| action(code, state))
                .into_iter()
                .max()
        };
        assert_eq!(round([(429, Usable), (410, Standby)]), Some(Retry));
        assert_eq!(round([(410, Usable), (403, Standby)]), Some(Relist));
        assert_eq!(round([(503, Starting), (410, LastResort)]), Some(Relist));
        assert_eq!(round([(503, LastResort), (403, Starting)]), Some(Outage));
    }
}
