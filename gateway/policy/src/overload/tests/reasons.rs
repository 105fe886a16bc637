//! Why a request waits, and how that reaches its 429 and the status.

use super::*;

impl Simulation {
    fn reason(&self, id: u64) -> WaitReason {
        self.reasons[&id].get()
    }

    /// Sends a list whose size no response has shown.
    fn unseen_list(&mut self, client: u64) -> u64 {
        let list = Box::new(self.selected(0));
        let estimate = Estimate::List { list };
        self.join(client, 0, Lane::Workload, estimate).0
    }

    /// Sends small requests until one has to wait.
    fn fill(&mut self, client: u64, lane: Lane) -> u64 {
        let mut sent = std::iter::repeat_with(|| self.send(client, 0, lane, 1));
        sent.find(|(_, is_running)| !is_running).unwrap().0
    }
}

#[test]
fn a_full_endpoint_is_told_from_a_client_that_has_its_share() {
    let mut sim = Simulation::new(&["a"]);
    let lists = [(); 3].map(|()| sim.list(1));
    assert_eq!(sim.reason(lists[2]), WaitReason::Limit);
    let small = sim.fill(2, Lane::Workload);
    assert_eq!(sim.reason(small), WaitReason::Reserve);
}

#[test]
fn a_bound_request_blames_its_endpoint_only_while_another_has_room() {
    let mut sim = Simulation::new(&["a", "b"]);
    sim.bound_to = Some("b");
    let bound = sim.fill(1, Lane::System);
    assert_eq!(sim.reason(bound), WaitReason::BoundEndpoint);
    sim.bound_to = None;
    sim.fill(1, Lane::System);
    sim.pass(TICK);
    assert_eq!(sim.reason(bound), WaitReason::Reserve);
}

#[test]
fn a_list_waits_at_its_gate_and_then_for_the_seats_of_its_new_price() {
    let mut sim = Simulation::new(&["a"]);
    let lists = [(); 6].map(|()| sim.unseen_list(1));
    assert_eq!(sim.in_use(), 2);
    assert_eq!(sim.reason(lists[5]), WaitReason::UnknownSize);

    sim.selected(0).record(LARGE * BYTES_PER_UNIT, sim.now);
    assert_eq!(sim.finish(lists[0]), lists[2..4]);
    sim.pass(TICK);
    assert_eq!(sim.reason(lists[2]), WaitReason::UnknownSize);
    assert_eq!(sim.reason(lists[5]), WaitReason::Limit);
}

#[test]
fn lists_wait_for_those_that_hang_and_a_cancelled_one_lets_the_next_start() {
    let mut sim = Simulation::new(&["a"]);
    for client in 0..20 {
        sim.list(client);
    }
    let last = sim.list(100);
    assert_eq!(sim.reason(last), WaitReason::Limit);
    sim.pass(9 * SECOND);
    let first = sim.list(200);
    assert_eq!(sim.reason(first), WaitReason::HungLists);

    // Its client's list of another resource finds no seats, and is queued behind it.
    sim.resource = 1;
    let others = [(); 10].map(|()| sim.list(300));
    let second = sim.list(200);
    assert_eq!(sim.reason(second), WaitReason::Limit);
    for id in others.into_iter().rev() {
        sim.finish(id);
    }
    sim.pass(TICK);
    assert_eq!(sim.reason(second), WaitReason::ClientQueue);
    assert_eq!(sim.finish(first), [second]);
}

#[test]
fn a_slow_reader_waits_for_itself() {
    let mut sim = Simulation::new(&["a"]);
    for _ in 0..4 {
        let (id, _) = sim.send(1, 0, Lane::Workload, 20);
        sim.pool.follow(id, Arc::default());
    }
    sim.pass(SECOND);
    let list = sim.list(1);
    assert_eq!(sim.reason(list), WaitReason::SlowReader);
}

/// Waiting, admitted, rejected and cancelled.
fn counts(overload: &Overload, reason: WaitReason) -> [u64; 4] {
    let waits = overload.status(clock::now()).waits;
    let wait = waits.iter().find(|wait| wait.reason == reason.as_str());
    let wait = wait.unwrap();
    [wait.waiting, wait.admitted, wait.rejected, wait.cancelled]
}

#[tokio::test(start_paused = true)]
async fn a_429_at_a_gate_says_so_and_each_end_of_a_wait_is_counted() {
    let overload = overload(Settings::new("default", MAX_WAIT));
    let [trial, _other, admitted, cancelled, rejected, _waiting] =
        [(); 6].map(|()| enter(&overload, "/api/v1/pods", clock::now()));
    assert!(trial.reason().is_none());
    let reason = cancelled.reason().unwrap().clone();
    drop(cancelled);
    assert_eq!(reason.get(), WaitReason::UnknownSize);
    drop(trial);
    let _permit = overload.wait(admitted).await.unwrap();

    let message = overload.wait(rejected).await.unwrap_err().message;
    assert!(message.contains("(wait reason: unknown-size)"), "{message}");
    assert!(!message.contains("overloaded"), "{message}");
    assert_eq!(counts(&overload, WaitReason::UnknownSize), [1; 4]);
    assert_eq!(counts(&overload, WaitReason::Limit), [0; 4]);
}

#[test]
fn the_write_of_a_crd_does_not_claim_an_unknown_size() {
    let overload = overload(Settings::new("default", MAX_WAIT));
    let chart = user("chart", &[]);
    let uri = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
    let info = request(Method::POST, uri);
    let caller = Caller::new(&chart, Ipv4Addr::LOCALHOST.into());
    let _writes = [(); 9].map(|()| overload.enter(&info, caller, clock::now()));
    assert_eq!(counts(&overload, WaitReason::CrdWrites), [1, 0, 0, 0]);
}

#[test]
fn the_manual_explains_every_reason() {
    let manual = include_str!("../../../../../docs/overload.md");
    for reason in WaitReason::ALL {
        let row = format!("| `{}` |", reason.as_str());
        assert!(manual.contains(&row), "{row}");
    }
}
