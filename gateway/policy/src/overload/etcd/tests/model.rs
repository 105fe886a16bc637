//! Seeded clusters with two replicas, three members of unequal size and a writer that bypasses both.

use std::hash::BuildHasher as _;

use foldhash::quality::FixedState;

use super::*;

/// The bytes per second that just fail to fill the quota within a day.
const HARMLESS: u64 = QUOTA / 86_400;
const FLOOD_START: u64 = 300;
/// Fifteen minutes, and the time in which a rate of megabytes decays.
const RELEASE_SECONDS: u64 = 1260;

struct Random(u64);

impl Random {
    fn below(&mut self, end: u64) -> u64 {
        self.0 += 1;
        FixedState::default().hash_one(self.0) % end
    }

    fn pick<'a, T>(&mut self, all: &'a mut [T]) -> &'a mut T {
        let index = self.below(all.len() as u64);
        &mut all[usize::try_from(index).unwrap()]
    }
}

struct Model {
    random: Random,
    replicas: [Arc<Overload>; 2],
    request: RequestInfo,
    now: Instant,
    files: [u64; 3],
    live: u64,
    /// The replaced revisions of this compaction interval, and of the one before.
    history: [u64; 2],
    /// The bytes in etcd for a hundred that are counted.
    percent: u64,
}

impl Model {
    fn new(seed: u64) -> Self {
        let mut random = Random(seed << 32);
        Model {
            replicas: [(); 2].map(|()| Cluster::new(Mode::Enforce).overload),
            request: request(Method::PATCH, OBJECT),
            now: clock::now(),
            files: [(); 3].map(|()| (100 + random.below(1200)) * MB),
            live: 100 * MB,
            history: [0; 2],
            percent: 70 + random.below(130),
            random,
        }
    }

    fn in_use(&self) -> u64 {
        self.live + self.history[0] + self.history[1]
    }

    fn tick(&mut self, second: u64) {
        self.now += Duration::from_secs(1);
        self.files = self.files.map(|file| file.max(self.in_use()));
        if second.is_multiple_of(300) {
            self.history = [0, self.history[0]];
        }
        // A defragmentation.
        if self.random.below(1000) == 0 {
            *self.random.pick(&mut self.files) = self.in_use();
        }
        for replica in &self.replicas {
            if replica.start_etcd_reading(self.now) {
                let size = *self.random.pick(&mut self.files);
                replica.record_etcd_size(Ok::<_, io::Error>(size), self.now);
            }
        }
    }

    /// Retries a rejected write twice. Returns the bytes that it took in etcd.
    fn write(&mut self, client: &str, bytes: u64) -> u64 {
        let user = Arc::new(UserInfo {
            name: client.to_owned(),
            ..UserInfo::default()
        });
        let caller = Caller::new(&user, Ipv4Addr::LOCALHOST.into());
        let replica = self.random.pick(&mut self.replicas);
        for _ in 0..3 {
            let write = replica
                .start_write(&self.request, caller, self.now)
                .unwrap();
            if !write.is_over_allowance() {
                write.record(bytes);
                return bytes * self.percent / 100;
            }
            assert_eq!(write.reject(self.now).code, 429);
        }
        0
    }

    fn held(&self) -> Vec<String> {
        let statuses = self
            .replicas
            .iter()
            .filter_map(|replica| replica.etcd_status());
        statuses.flat_map(|status| status.held_clients).collect()
    }
}

/// Returns whether the flood was held back.
fn run(seed: u64) -> bool {
    let mut model = Model::new(seed);
    let is_bypassed = seed & 1 == 0;
    let is_creator = seed & 2 == 0;
    let flood = FLOOD_START..FLOOD_START + 600 + model.random.below(3000);
    let flood_bytes = MB / 2 + model.random.below(MB);
    let bypass_start = model.random.below(flood.end);
    let bypass = bypass_start..bypass_start + model.random.below(3000);
    let bypass_bytes = HARMLESS << model.random.below(11);
    let period = 1 + model.random.below(60);
    let mut was_held = false;
    for second in 0..flood.end + RELEASE_SECONDS + 300 {
        model.tick(second);
        if is_bypassed && bypass.contains(&second) {
            // It leaves so little that even the slowest client could take the rest.
            model.history[0] += bypass_bytes.min((QUOTA - MB).saturating_sub(model.in_use()));
        }
        if second.is_multiple_of(period) {
            model.history[0] += model.write("innocent", HARMLESS * period);
        }
        let stored = if flood.contains(&second) {
            (0..5).map(|_| model.write("flood", flood_bytes)).sum()
        } else {
            model.write("flood", HARMLESS)
        };
        if is_creator {
            model.live += stored;
        } else {
            model.history[0] += stored;
        }
        let may_be_held = (flood.start..flood.end + RELEASE_SECONDS).contains(&second);
        for client in model.held() {
            assert!(
                client == "flood" && may_be_held,
                "seed {seed}: {client} is held at {second} s"
            );
            was_held = true;
        }
        assert!(
            is_bypassed || !flood.contains(&second) || model.in_use() < QUOTA,
            "seed {seed}: etcd is full at {second} s"
        );
    }
    was_held
}

#[test]
fn only_a_flood_is_held_back_and_its_hold_ends_after_it() {
    let held = (0..32).filter(|seed| run(*seed)).count();
    assert!(held >= 24, "only {held} floods were held back");
}
