//! Who gets the reserve above the quota of a full queue.

use std::time::Duration;

use generation_engine::databases::Retention;
use generation_sim::{NodeSetup, Resp, RespConnection, Sim, Weather};

use crate::common::{Mutant, guards_against};

const QUOTA_BYTES: u64 = 256 << 10;

/// A standalone node whose database 0 is for queues.
struct Queue(Sim);

impl Queue {
    fn new() -> Self {
        let mut setup = NodeSetup {
            cores: 1,
            shards: 1,
            redis_timeout: Some(Duration::from_secs(10)),
            ..NodeSetup::default()
        };
        let database = &mut setup.databases[0];
        (database.is_unsharded, database.retention, database.quota_bytes) = (true, Retention::NoEvict, QUOTA_BYTES);
        let mut sim = Sim::new(1, Weather::default());
        sim.node(&setup);
        sim.run_for(Duration::from_secs(1));
        Self(sim)
    }

    /// Connects from a host of its own. All connections have one identity.
    fn connect(&mut self, host: usize) -> RespConnection {
        let connection = RespConnection::open(&mut self.0, host, 0, 0);
        self.0.until(|sim| connection.reply(sim));
        connection
    }

    /// Whether a command has found room.
    fn fits(&mut self, connection: RespConnection, words: &[&str]) -> bool {
        connection.send(&mut self.0, words);
        match self.0.until(|sim| connection.reply(sim)) {
            Resp::Error(error) if error.starts_with("OOM") => false,
            reply @ (Resp::Error(_) | Resp::Null) => panic!("{}: {reply:?}", words[0]),
            _ => true,
        }
    }

    /// Pushes a job until that is refused. Returns how often it was not.
    fn fill(&mut self, producer: RespConnection, key: &str, job: &str) -> usize {
        let pushes = (0..5_000).take_while(|_| self.fits(producer, &["LPUSH", key, job]));
        pushes.count()
    }

    /// Takes the database above its quota with the bookkeeping of a worker.
    fn exceed(&mut self, worker: RespConnection) {
        assert!(self.fits(worker, &["HSET", "unacked", "earlier", &"x".repeat(50_000)]));
    }
}

fn job(fields: &str) -> String {
    format!("{{{fields:64},\"args\":\"{}\"}}", "x".repeat(1_000))
}

#[test]
fn the_text_of_a_job_does_not_matter() {
    let counts = [
        r#""repeats": 3"#,
        r#""retries": 3"#,
        r#""failed_at":1800000000.9,"retry_count":0"#,
        r#""created_at":1800000000.9,"enqueued_at":1800000015.0"#,
    ]
    .map(|fields| {
        let mut queue = Queue::new();
        let producer = queue.connect(0);
        queue.fill(producer, "queue", &job(fields))
    });
    assert_eq!(counts, [counts[0]; 4]);
    assert!(counts[0] as u64 <= QUOTA_BYTES / 1_000, "{counts:?}");
}

#[test]
fn a_connection_puts_back_the_job_that_it_has_taken_whatever_producers_do_meanwhile() {
    let mut queue = Queue::new();
    let job = job("");
    let [producer, scheduler] = [0, 1].map(|host| queue.connect(host));
    let due: Vec<_> = (0..20).map(|number| format!("{number}{job}")).collect();
    assert!(
        due.iter()
            .all(|job| queue.fits(producer, &["ZADD", "schedule", "1", job]))
    );
    queue.fill(producer, "queue", &job);
    queue.exceed(scheduler);
    for (host, due) in (2..).zip(&due) {
        assert!(queue.fits(scheduler, &["ZREM", "schedule", due]));
        let newcomer = queue.connect(host);
        assert!(queue.fill(newcomer, "queue", &job) <= 1);
        assert!(queue.fits(scheduler, &["LPUSH", "queue", due]));
    }
    assert!(!queue.fits(scheduler, &["LPUSH", "queue", &job]));
}

#[test]
fn a_worker_retries_on_another_connection_beside_a_producer_that_keeps_pushing() {
    guards_against(Mutant::ProducerBorrows, || {
        let mut queue = Queue::new();
        let job = job("");
        let [producer, consumer, child] = [0, 1, 2].map(|host| queue.connect(host));
        queue.fill(producer, "queue", &job);
        queue.exceed(consumer);
        for _ in 0..50 {
            assert_eq!(queue.fill(producer, "queue", &job), 0);
            assert!(queue.fits(consumer, &["RPOP", "queue"]));
            assert!(queue.fits(consumer, &["ZADD", "unacked_index", "1", "tag"]));
            assert_eq!(queue.fill(producer, "queue", &job), 0);
            assert!(queue.fits(child, &["LPUSH", "queue", &job]));
            assert!(queue.fits(consumer, &["ZREM", "unacked_index", "tag"]));
        }
        assert!(!queue.fits(child, &["LPUSH", "queue", &job]));
    });
}

#[test]
fn jobs_can_be_taken_when_all_else_has_used_up_its_part_of_the_reserve() {
    guards_against(Mutant::TakersLockedOut, || {
        let mut queue = Queue::new();
        let [producer, worker] = [0, 1].map(|host| queue.connect(host));
        assert!((0..50).all(|_| queue.fits(producer, &["XADD", "stream", "*", "job", "1"])));
        assert!(queue.fits(producer, &["XGROUP", "CREATE", "stream", "workers", "0"]));
        assert!(queue.fill(producer, "rq:workers", &job("")) as u64 > 3 * QUOTA_BYTES / 1_200);
        let take = [
            "XREADGROUP",
            "GROUP",
            "workers",
            "one",
            "COUNT",
            "50",
            "STREAMS",
            "stream",
            ">",
        ];
        assert!(queue.fits(worker, &take));
    });
}
