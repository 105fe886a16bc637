//! Which apiservers are reported as stuck, and what that costs.

use super::*;

const ROUND: Duration = Duration::from_secs(30);

impl Gateway {
    fn stuck(&self) -> Vec<String> {
        let endpoints = self.cache.stuck_endpoints();
        endpoints.iter().map(ToString::to_string).collect()
    }

    /// Calls `each_second` so often. Returns all that was reported meanwhile.
    async fn stuck_within(&self, seconds: u64, each_second: impl Fn(u64)) -> Vec<String> {
        let mut found = Vec::new();
        for second in 0..seconds {
            each_second(second);
            sleep(SECOND).await;
            found.extend(self.stuck());
        }
        found.dedup();
        found
    }
}

impl ApiServer {
    fn renew_lease(&self) {
        let revision = self.write_other();
        self.change(|state| state.lease_renewed_at = Some(revision));
    }

    /// Stops its cache of ConfigMaps, and that of Leases if `all`.
    fn freeze(&self, all: bool) {
        let revision = self.revision();
        self.set(|endpoint| {
            endpoint.is_stuck = true;
            endpoint.frozen_at.insert("configmaps", revision);
            endpoint
                .frozen_at
                .extend(all.then_some(("leases", revision)));
        });
    }

    fn checks(&self) -> usize {
        let requests = self.requests.lock();
        let checks = requests.iter().filter(|it| it.contains(ANY_VERSION));
        checks.count()
    }
}

async fn start(endpoints: usize) -> (Gateway, ApiServer) {
    let (gateway, apiserver) = Gateway::start(endpoints).await;
    gateway.configure(|settings| settings.may_list_all = true);
    apiserver.renew_lease();
    (gateway, apiserver)
}

#[tokio::test(start_paused = true)]
async fn a_stuck_apiserver_is_named_whenever_it_stops_and_wherever_the_feed_is() {
    for (stuck, delay) in (0..2).flat_map(|stuck| (30..90).step_by(4).map(move |it| (stuck, it))) {
        let (gateway, apiserver) = start(2).await;
        let _watch = gateway.watch(0, ALL, apiserver.revision()).await;
        let work = |second: u64| {
            apiserver.write("a", Some("red"));
            if second % 10 == 9 {
                apiserver.renew_lease();
            }
        };
        assert_eq!(gateway.stuck_within(delay, work).await, [""; 0]);
        apiserver.only(stuck).freeze(true);
        assert_eq!(gateway.stuck_within(29, work).await, [""; 0]);
        gateway.stuck_within(42, work).await;
        assert_eq!(gateway.stuck(), [stuck.to_string()], "after {delay} s");
    }
}

#[tokio::test(start_paused = true)]
async fn the_leases_show_it_without_any_feed() {
    let apiserver = ApiServer::new(3);
    let gateway = Gateway::cold(&apiserver);
    gateway.configure(|settings| {
        settings.resources.clear();
        settings.may_list_all = true;
    });
    apiserver.only(2).freeze(true);
    let found = gateway.stuck_within(61, |_| apiserver.renew_lease()).await;
    assert_eq!(found, ["2"]);
}

#[tokio::test(start_paused = true)]
async fn one_lost_write_is_reported_until_the_apiserver_catches_up_or_is_out_of_use() {
    let (gateway, apiserver) = start(2).await;
    let _watch = gateway.watch(0, ALL, apiserver.revision()).await;
    let other = apiserver.only(1);
    other.freeze(false);
    apiserver.write("a", None);
    // Longer than the feed's history has that write.
    gateway.stuck_within(900, |_| apiserver.renew_lease()).await;
    assert_eq!(gateway.stuck(), ["1"]);

    apiserver.change(|state| state.fails_lists = true);
    sleep(2 * ROUND).await;
    assert_eq!(gateway.stuck(), ["1"]);
    apiserver.change(|state| state.fails_lists = false);

    other.set(|endpoint| endpoint.is_unready = true);
    assert_eq!(gateway.stuck(), [""; 0]);
    other.set(|endpoint| endpoint.is_unready = false);
    assert_eq!(gateway.stuck(), ["1"]);
    other.restart();
    sleep(ROUND + SECOND).await;
    assert_eq!(gateway.stuck(), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn a_stuck_apiserver_is_still_named_while_it_is_the_only_one() {
    let (gateway, apiserver) = start(2).await;
    apiserver.only(1).freeze(true);
    gateway.stuck_within(200, |_| apiserver.renew_lease()).await;
    assert_eq!(gateway.stuck(), ["1"]);
    apiserver.only(0).set(|endpoint| endpoint.is_unready = true);
    sleep(3 * ROUND).await;
    assert_eq!(gateway.stuck(), ["1"]);
    apiserver.only(1).restart();
    sleep(ROUND + SECOND).await;
    assert_eq!(gateway.stuck(), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn an_apiserver_that_comes_back_is_named_only_if_it_is_still_stuck() {
    for has_restarted in [true, false] {
        let (gateway, apiserver) = start(2).await;
        let other = apiserver.only(1);
        other.freeze(true);
        gateway.stuck_within(190, |_| apiserver.renew_lease()).await;
        assert_eq!(gateway.stuck(), ["1"]);
        other.set(|endpoint| endpoint.is_unready = true);
        sleep(SECOND).await;
        if has_restarted {
            other.restart()
        } else {
            other.set(|endpoint| endpoint.is_unready = false)
        }
        let found = gateway.stuck_within(31, |_| apiserver.renew_lease()).await;
        assert_eq!(found.is_empty(), has_restarted);
    }
}

/// Only the feed's proofs move an apiserver's cache of an idle resource, and only at its own.
#[tokio::test(start_paused = true)]
async fn an_idle_resource_a_restart_and_slow_responses_raise_nothing() {
    let (gateway, apiserver) = start(3).await;
    let _watch = gateway.watch(0, ALL, apiserver.revision()).await;
    apiserver.write("a", Some("blue"));
    let found = gateway.stuck_within(900, |second| {
        apiserver.renew_lease();
        match second {
            200 => apiserver.only(1).set(|endpoint| endpoint.is_down = true),
            270 => apiserver.only(1).restart(),
            400 => apiserver.change(|state| state.delay = 3 * SECOND),
            600 => apiserver.change(|state| state.delay = 20 * SECOND),
            _ => {}
        }
    });
    assert_eq!(found.await, [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn an_apiserver_that_is_late_but_moves_is_not_stuck() {
    let (gateway, apiserver) = start(2).await;
    apiserver.change(|state| state.revision += 45);
    let found = gateway.stuck_within(600, |_| {
        apiserver.renew_lease();
        let late = apiserver.revision() - 45;
        apiserver.only(1).set(|endpoint| {
            endpoint.frozen_at.insert("leases", late);
        });
    });
    assert_eq!(found.await, [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn nobody_is_named_if_all_apiservers_lack_the_write() {
    let (gateway, apiserver) = start(2).await;
    apiserver.freeze(true);
    let found = gateway.stuck_within(300, |_| apiserver.renew_lease()).await;
    assert_eq!(found, [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn each_apiserver_gets_at_most_one_request_a_round() {
    // A lone apiserver has no witness, and a refused list is not repeated in these five minutes.
    for (endpoints, is_granted, is_refused, expected) in [
        (3, true, false, 30),
        (1, true, false, 0),
        (3, false, false, 0),
        (3, true, true, 3),
    ] {
        let apiserver = ApiServer::new(endpoints);
        apiserver.change(|state| state.lease_renewed_at = (!is_refused).then_some(1));
        let gateway = Gateway::cold(&apiserver);
        gateway.configure(|settings| settings.may_list_all = is_granted);
        sleep(10 * ROUND + SECOND).await;
        assert_eq!(apiserver.checks(), expected, "{endpoints} {is_granted}");
    }
}
