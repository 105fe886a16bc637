//! Storms and healthy loads against the simulation.

use super::model::{Crowd, Model, Outcome, Process, State};
use super::*;

const RESTING: u64 = 1650 * MB;
/// The bytes that a storm must still store in a second.
const STORED_MIN: u64 = 150_000;

/// 40 workers change large objects as fast as they can.
const STORM: Crowd = Crowd {
    resource: WORKFLOWS,
    method: "PUT",
    bytes: 200_000,
    real_factor: 15,
    objects: 200,
    accounts: 1,
    workers: 40,
    period: Duration::ZERO,
    writes: u64::MAX,
    speed: 4 * MB,
};

/// `crowd`, with one difference.
fn but(mut crowd: Crowd, change: impl FnOnce(&mut Crowd)) -> Crowd {
    change(&mut crowd);
    crowd
}

fn steady(bytes: u64, per_second: u32) -> Crowd {
    Crowd {
        bytes,
        workers: 2 * per_second,
        period: Duration::from_secs(2),
        ..STORM
    }
}

/// Its first crowd makes one small change of another resource a second.
fn with_light_writer() -> Model {
    let model = Model::new(RESTING, LIMIT);
    model.add(but(steady(100, 1), |it| it.resource = "notes.example.com"));
    model
}

/// The crowd starts when the gateways have their first reading.
async fn behind(gateways: usize, model: Model, crowd: Crowd) -> Model {
    model.start_gateways(gateways);
    model.run(2).await;
    model.add(crowd);
    model
}

/// For `seconds`, the apiserver stays below `percent`, the first crowd never waits, and the last
/// stores so many `writes`.
async fn assert_calm(model: &Model, seconds: u64, percent: u64, writes: u64) {
    let outcome = model.run(seconds).await;
    let stored = outcome.crowds.values().last().unwrap().stored;
    let is_calm = outcome.peak < percent && outcome.crowds[&0].delayed == 0;
    assert!(is_calm && stored >= writes, "{outcome:?}");
}

#[track_caller]
fn assert_not_slowed(outcome: &Outcome) {
    let has_waited = outcome.crowds.values().any(|seen| seen.delayed > 0);
    assert!(!outcome.crowds.is_empty() && !has_waited, "{outcome:?}");
}

#[tokio::test(start_paused = true)]
async fn without_a_gateway_a_storm_kills_the_apiserver_within_a_minute() {
    let model = behind(0, with_light_writer(), STORM).await;
    assert!(model.run(20).await.peak < 100);
    assert!(model.run(20).await.peak > 100);
}

#[tokio::test(start_paused = true)]
async fn a_storm_of_ten_minutes_fits_and_keeps_storing() {
    // The sizes put the doublings at different points of the free memory.
    for (gateways, bytes, accounts, real_factor, speed, scrape_time) in [
        (1, 35_000, 1, 15, 4, 300),
        (1, 200_000, 40, 17, 40, 3000),
        (3, 35_000, 1, 17, 4, 6000),
        (3, 200_000, 40, 15, 4, 300),
    ] {
        let storm = Crowd {
            bytes,
            accounts,
            real_factor,
            objects: 5000,
            speed: speed * MB,
            ..STORM
        };
        let model = behind(gateways, with_light_writer(), storm).await;
        model.state().scrape_time = Duration::from_millis(scrape_time);
        assert_calm(&model, 300, 100, 300 * STORED_MIN / bytes).await;
        assert_calm(&model, 300, 100, 300 * STORED_MIN / bytes).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_storm_fits_through_restarts_of_a_gateway_and_of_the_apiserver() {
    for gateways in [1, 3] {
        let model = behind(gateways, with_light_writer(), STORM).await;
        // Each restart is at another point of the window. One doubling too many would reach 90 %.
        for seconds in [150, 165, 180, 195, 210, 150] {
            assert_calm(&model, seconds, 88, seconds * STORED_MIN / STORM.bytes).await;
            model.start_gateways(1);
        }
        model.state().processes[0] = Process::new(RESTING);
        assert_calm(&model, 300, 100, 300 * STORED_MIN / STORM.bytes).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_storm_fits_with_a_gomemlimit_a_longer_window_or_several_served_versions() {
    let variations: [fn(&mut State); 3] = [
        |state| state.processes[0].go_limit = Some(LIMIT / 10 * 9),
        |state| state.request_timeout = Some(Duration::from_secs(285)),
        |state| state.further_versions = 2,
    ];
    for (vary, gateways) in variations.iter().flat_map(|vary| [(vary, 1), (vary, 3)]) {
        let model = with_light_writer();
        vary(&mut model.state());
        let model = behind(gateways, model, but(STORM, |it| it.bytes = 100_000)).await;
        // A ring that has doubled too often would fill the heap to its ceiling.
        assert_calm(&model, 300, 91, 450).await;
        assert_calm(&model, 300, 91, 450).await;
    }
}

#[tokio::test(start_paused = true)]
async fn large_versions_that_replace_small_ones_fit() {
    for gateways in [1, 3] {
        let small = but(steady(1000, 60), |it| it.writes = 18_000);
        let model = behind(gateways, with_light_writer(), small).await;
        assert_not_slowed(&model.run(300).await);
        // The ring has 6,400 places, so these writes are too few to double it.
        model.add(STORM);
        assert_calm(&model, 200, 100, 200).await;
    }
}

#[tokio::test(start_paused = true)]
async fn creates_and_changes_without_a_series_stop_short_of_the_limit() {
    for (method, hides_rings) in [("POST", false), ("PUT", true)] {
        let model = with_light_writer();
        model.state().hides_rings = hides_rings;
        let model = behind(1, model, but(STORM, |it| it.method = method)).await;
        assert_calm(&model, 120, 100, 200).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_light_writer_of_the_held_resource_goes_on() {
    let model = Model::new(RESTING, LIMIT);
    model.add(steady(1000, 1));
    assert_calm(&behind(1, model, STORM).await, 300, 100, 225).await;
}

#[tokio::test(start_paused = true)]
async fn a_load_may_double_after_one_of_two_apiservers_has_restarted() {
    let model = Model::new(900 * MB, 2048 << 20);
    model.state().processes.push(Process::new(900 * MB));
    let model = behind(1, model, steady(30_000, 5)).await;
    assert_not_slowed(&model.run(200).await);
    model.state().processes[1].is_gone = true;
    assert_not_slowed(&model.run(30).await);
    model.state().processes[1] = Process::new(350 * MB);
    assert_not_slowed(&model.run(20).await);
    // The garbage collector's first lists load other watch caches.
    model.state().processes[1].live += 275 * MB;
    model.add(steady(30_000, 5));
    assert_not_slowed(&model.run(300).await);
}

#[tokio::test(start_paused = true)]
async fn a_restore_or_a_sync_that_fits_takes_little_longer_than_directly() {
    for (method, objects) in [("POST", 1400), ("PUT", 1000)] {
        let pass = Crowd {
            method,
            bytes: 30_000,
            workers: 8,
            objects,
            writes: objects,
            ..STORM
        };
        let run = async |gateways, limit| {
            let model = behind(gateways, Model::new(350 * MB, limit), pass).await;
            let began = clock::now();
            let outcome = model.run(60).await;
            (outcome.crowds[&0].last_write.unwrap() - began, outcome)
        };
        // With this limit, the peak is in megabytes.
        let (direct_time, direct) = run(0, 100 * MB).await;
        for (gateways, percent) in [(1, 70), (1, 85), (3, 85)] {
            let (time, outcome) = run(gateways, direct.peak * MB * 100 / percent).await;
            let seen = outcome.crowds[&0];
            let is_whole = seen.stored == objects && seen.rejected == 0;
            assert!(
                is_whole && time * 10 <= direct_time * 13,
                "{time:?} {outcome:?}"
            );
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_steady_writer_close_to_the_limit_goes_on_behind_new_gateways_and_after_a_crd_update() {
    for (gateways, percent, further_versions) in [(1, 88, 0), (3, 85, 0), (1, 85, 2)] {
        let model = Model::new(RESTING, 100 * MB);
        model.state().further_versions = further_versions;
        model.add(steady(50_000, 15));
        let peak = model.run(300).await.peak;
        model.state().limit = peak * MB * 100 / percent;
        model.start_gateways(gateways);
        assert_not_slowed(&model.run(460).await);
        model.state().processes[0].update_definition();
        let seen = model.run(100).await.crowds[&0];
        assert!(seen.rejected == 0 && seen.stored >= 1300, "{seen:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn objects_that_cost_less_than_estimated_are_not_held_while_most_memory_is_free() {
    let long_strings = but(steady(200_000, 15), |it| it.real_factor = 2);
    let model = behind(1, Model::new(500 * MB, LIMIT), long_strings).await;
    assert_not_slowed(&model.run(300).await);
}

#[tokio::test(start_paused = true)]
async fn a_rise_from_lists_does_not_slow_a_writer_that_only_replaces_versions() {
    let model = behind(1, with_light_writer(), steady(50_000, 4)).await;
    model.run(400).await;
    model.state().processes[0].live += 700 * MB;
    let outcome = model.run(400).await;
    assert!(outcome.peak >= 95, "{outcome:?}");
    assert_not_slowed(&outcome);
}

#[tokio::test(start_paused = true)]
async fn an_apiserver_that_is_gone_holds_nobody_back() {
    let model = Model::new(RESTING, 4 * LIMIT);
    model
        .state()
        .processes
        .push(Process::new(4 * LIMIT / 100 * 88));
    let model = behind(1, model, steady(STORM.bytes, 10)).await;
    model.state().processes[1].is_gone = true;
    let seen = model.run(120).await.crowds[&0];
    assert!(seen.rejected == 0 && seen.stored >= 1150, "{seen:?}");
}

#[tokio::test(start_paused = true)]
async fn an_apiserver_with_light_writers_is_read_once_a_minute() {
    let model = with_light_writer();
    model.start_gateways(1);
    assert_eq!(model.run(630).await.scrapes, 11);
}
