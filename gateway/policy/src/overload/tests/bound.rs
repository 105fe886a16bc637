//! Requests that have to go to one endpoint, as the creates of a namespace do.

use super::*;

fn seats_by_endpoint(sim: &Simulation) -> Vec<u64> {
    sim.pool.endpoints.usable().map(|it| it.in_use()).collect()
}

fn storm_at_b(sim: &mut Simulation) -> Vec<u64> {
    sim.bound_to = Some("b");
    let creates = (0..900).map(|_| sim.send(1, 0, Lane::System, 1).0);
    creates.collect()
}

#[test]
fn bound_requests_get_one_limit_and_wait_for_their_own_endpoint() {
    let mut sim = Simulation::new(&["a", "b", "c"]);
    let creates = storm_at_b(&mut sim);
    assert_eq!(seats_by_endpoint(&sim), [0, LIMIT_INITIAL, 0]);
    assert_eq!(sim.finish(creates[0]), [creates[200]]);
    assert_eq!(seats_by_endpoint(&sim), [0, LIMIT_INITIAL, 0]);
}

#[test]
fn requests_that_wait_for_one_endpoint_delay_no_other_request_of_their_client() {
    let mut sim = Simulation::new(&["a", "b", "c"]);
    storm_at_b(&mut sim);
    for bound_to in [None, Some("a"), Some("c")] {
        sim.bound_to = bound_to;
        let (id, is_running) = sim.send(1, 0, Lane::System, 1);
        assert!(is_running, "{bound_to:?}");
        assert!(sim.finish(id).is_empty());
    }
}

#[test]
fn bound_requests_go_elsewhere_once_their_endpoint_is_gone() {
    let mut sim = Simulation::new(&["a", "b", "c"]);
    storm_at_b(&mut sim);
    sim.urls.remove(1);
    sim.pass(TICK);
    assert_eq!(seats_by_endpoint(&sim), [LIMIT_INITIAL; 2]);
}
