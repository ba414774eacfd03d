//! How many round trips between nodes, and how many syncs, each common pattern of Redis commands waits for.
//!
//! A pattern is timed twice in virtual time: on disks that sync at once, which gives its round trips, and on disks that take [`SYNC`].
//! To cover another pattern, add a row to [`PATTERNS`].

use std::time::Duration;

use generation_sim::{Host, NodeSetup, Resp, RespConnection, Sim, Weather};

use self::Client::{Far, Near, Other};
use crate::common::{Cluster, replication};

const ROUND_TRIP: Duration = Duration::from_millis(2);
const SYNC: Duration = Duration::from_millis(1);

/// A pause after which a cluster is at rest.
const REST: Duration = Duration::from_millis(15);

/// By how much a count may miss its row's figure.
const TOLERANCE: f64 = 0.2;

const SHARDED: u8 = 0;
const UNSHARDED: u8 = 1;

/// A name, the most round trips and syncs, and the commands. They are timed from the last [`Stage::prepare`] or [`Stage::start`].
type Pattern = (&'static str, (f64, f64), fn(&mut Stage));

const PATTERNS: &[Pattern] = &[
    ("SET", (1.0, 1.0), |stage| {
        stage.prepare(SHARDED, "DEL x").call(Near, "SET x 1", "OK");
    }),
    ("GET", (1.0, 0.0), |stage| {
        stage.prepare(SHARDED, "SET x 1").call(Near, "GET x", "1");
    }),
    ("SET at a follower", (2.0, 1.0), |stage| {
        stage.prepare(SHARDED, "DEL x").call(Far, "SET x 1", "OK");
    }),
    ("GET at a follower", (1.0, 0.0), |stage| {
        stage.prepare(SHARDED, "SET x 1").call(Far, "GET x", "1");
    }),
    ("SET behind another client's SET", (1.0, 1.0), |stage| {
        stage.behind("SET y 1").call(Near, "SET x 2", "OK");
    }),
    ("LPUSH behind another client's HSET", (1.0, 1.0), |stage| {
        stage.behind("HSET h n 2").call(Near, "LPUSH q job", "1");
    }),
    ("GET behind another client's GET", (1.0, 0.0), |stage| {
        stage.behind("GET y").call(Near, "GET x", "1");
    }),
    ("empty RPOP behind another client's SET", (1.0, 0.0), |stage| {
        stage.behind("SET y 1").call(Near, "RPOP q", "nil");
    }),
    ("pipeline: GET EXPIRE", (1.0, 1.0), |stage| {
        stage
            .prepare(SHARDED, "SET x 1")
            .call(Near, "GET x; EXPIRE x 60", "1; 1");
    }),
    ("pipeline: GET of a long value, EXPIRE", (2.0, 1.0), |stage| {
        stage
            .prepare(SHARDED, "SETRANGE long 9999 v")
            .call(Near, "GET long; EXPIRE long 60", "1");
    }),
    ("pipeline: INCR EXPIRE TTL", (1.0, 1.0), |stage| {
        stage
            .prepare(SHARDED, "DEL x")
            .call(Near, "INCR x; EXPIRE x 60; TTL x", "1; 1; 60");
    }),
    ("pipeline: 5 x (INCR GET)", (1.0, 1.0), |stage| {
        stage
            .prepare(UNSHARDED, "DEL x")
            .call(Near, &"INCR x; GET x;".repeat(5), "4; 4; 5; 5");
    }),
    ("pipeline: 5 x (INCR GET) at a follower", (2.0, 1.0), |stage| {
        stage
            .prepare(UNSHARDED, "DEL x")
            .call(Far, &"INCR x; GET x;".repeat(5), "4; 4; 5; 5");
    }),
    ("pipeline: 10 x (HGETALL TTL)", (1.0, 0.0), |stage| {
        stage.prepare(UNSHARDED, "HSET h n 1");
        stage.call(Near, &"HGETALL h; TTL h;".repeat(10), &"[n 1]; -1;".repeat(10));
    }),
    ("pipeline: 10 x (HGETALL GET) at a follower", (1.0, 0.0), |stage| {
        stage.prepare(UNSHARDED, "HSET h n 1; SET x 2");
        stage.call(Far, &"HGETALL h; GET x;".repeat(10), &"[n 1]; 2;".repeat(10));
    }),
    ("pipeline: 1,000 LPUSH", (1.0, 1.0), |stage| {
        stage
            .prepare(UNSHARDED, "DEL q")
            .call(Near, &"LPUSH q job;".repeat(1_000), "999; 1000");
    }),
    ("pipeline: 5 MGET across slots", (1.0, 0.0), |stage| {
        stage
            .prepare(SHARDED, "MSET x 1 y 2")
            .call(Near, &"MGET x y;".repeat(5), &"[1 2];".repeat(5));
    }),
    ("pipeline: SET, MGET across slots, SET", (1.0, 1.0), |stage| {
        stage
            .prepare(SHARDED, "MSET x 1 y 2")
            .call(Near, "SET x 3; MGET x y; SET y 4", "OK; [3 2]; OK");
    }),
    ("pipeline: SET, DEL across slots, SET", (3.0, 3.0), |stage| {
        stage.prepare(SHARDED, "MSET x 1 y 1");
        stage.call(Near, "SET v 1; DEL x y; SET w 1", "OK; 2; OK");
    }),
    ("MULTI SET PUBLISH EXEC", (2.0, 1.0), |stage| {
        stage.prepare(UNSHARDED, "DEL x");
        stage.call(Near, "MULTI; SET x 1; PUBLISH news 1; EXEC", "[OK 0]");
    }),
    ("MULTI INCR LPUSH EXEC", (1.0, 1.0), |stage| {
        stage.prepare(UNSHARDED, "DEL x q");
        stage.call(Near, "MULTI; INCR x; LPUSH q job; EXEC", "[1 1]");
    }),
    ("WATCH, GET, MULTI SET EXEC", (2.0, 1.0), |stage| {
        stage.prepare(UNSHARDED, "SET x 1").call(Near, "WATCH x", "OK");
        stage
            .call(Near, "GET x", "1")
            .call(Near, "MULTI; SET x 2; EXEC", "[OK]");
    }),
    ("LPUSH to a blocked BRPOP", (1.3, 1.3), |stage| stage.hand_off(Near)),
    ("the same, blocked at a follower", (2.5, 1.0), |stage| {
        stage.hand_off(Far);
    }),
    ("BRPOP finds a job after a wait", (1.0, 1.0), |stage| {
        stage.prepare(UNSHARDED, "DEL q; BRPOP q 0.01; LPUSH q job");
        stage.call(Near, "BRPOP q 1", "[q job]");
    }),
    ("BLMOVE finds a job after a wait", (1.0, 1.0), |stage| {
        stage.prepare(UNSHARDED, "DEL q; BRPOP q 0.01; LPUSH q job");
        stage.call(Near, "BLMOVE q taken RIGHT LEFT 1", "job");
    }),
    ("BZPOPMIN on 3 sets after a wait, across slots", (2.0, 1.0), |stage| {
        stage.prepare(SHARDED, "DEL z; BZPOPMIN z 0.01; ZADD z 1 job");
        stage.call(Near, "BZPOPMIN high default z 1", "[z job 1]");
    }),
    ("WATCH of an absent key, MULTI SET EXEC", (1.0, 1.0), |stage| {
        stage.prepare(UNSHARDED, "DEL x").call(Near, "WATCH x", "OK");
        stage.call(Near, "MULTI; SET x 2; EXEC", "[OK]");
    }),
    ("BRPOP on 3 queues, unsharded", (1.0, 1.0), |stage| {
        stage.work_off_backlog(UNSHARDED);
    }),
    ("BRPOP on 3 queues, across slots", (2.0, 1.0), |stage| {
        stage.work_off_backlog(SHARDED);
    }),
];

/// Two clients of the leader, and one of a follower.
#[derive(Debug, Clone, Copy)]
enum Client {
    Near,
    Other,
    Far,
}

/// Three nodes with one shard, and their clients. Semicolons separate the commands of a pipeline, and their replies.
struct Stage {
    sim: Sim,
    /// By client: its connection, and the number of replies that it has yet to read.
    clients: [(RespConnection, usize); 3],
    started: Duration,
}

impl Stage {
    fn new() -> Self {
        let mut setup = NodeSetup {
            cores: 1,
            shards: 1,
            nodes: 3,
            replication: Some(replication(8 << 20, 8, 32 << 20)),
            redis_timeout: Some(Duration::from_secs(10)),
            ..NodeSetup::default()
        };
        setup.databases[usize::from(UNSHARDED)].is_unsharded = true;
        let weather = Weather {
            delay: Duration::from_micros(1),
            distance: ROUND_TRIP / 2,
            ..Weather::default()
        };
        let mut cluster = Cluster::start_in(1, setup, weather);
        cluster.wait_until_whole();
        cluster.pass(3);
        let leader = cluster.leader();
        let mut sim = cluster.sim;
        // The followers do not answer at the same instant.
        let near = [Host::Node(leader)];
        let far = [Host::Node((leader + 2) % 3)];
        sim.slow_link(&near, &far, Duration::from_micros(50));
        let clients = [leader, leader, (leader + 1) % 3].map(|node| (RespConnection::open(&mut sim, 0, node, 0), 1));
        let started = sim.elapsed();
        Self { sim, clients, started }
    }

    /// Selects a database for all clients, has [`Near`] send some commands, lets the cluster come to rest, and starts the clock.
    fn prepare(&mut self, database: u8, commands: &str) -> &mut Self {
        for client in [Near, Other, Far] {
            self.call(client, &format!("SELECT {database}"), "OK");
        }
        self.call(Near, commands, "").start(REST)
    }

    /// Starts the clock again after a pause.
    fn start(&mut self, pause: Duration) -> &mut Self {
        self.sim.run_for(pause);
        self.started = self.sim.elapsed();
        self
    }

    /// Sends a pipeline in one segment.
    fn send(&mut self, client: Client, commands: &str) -> &mut Self {
        let commands = commands.split_terminator(';');
        let commands: Vec<Vec<_>> = commands.map(|command| command.split_whitespace().collect()).collect();
        let (connection, unread) = &mut self.clients[client as usize];
        connection.send_all(&mut self.sim, &commands);
        *unread += commands.len();
        self
    }

    /// Waits for all replies of a client. The last ones must be these.
    fn expect(&mut self, client: Client, last: &str) -> &mut Self {
        let (connection, unread) = &mut self.clients[client as usize];
        let replies = (0..std::mem::take(unread)).map(|_| shown(&self.sim.until(|sim| connection.reply(sim))));
        let replies: Vec<_> = replies.collect();
        let last: Vec<_> = last
            .split_terminator(';')
            .map(|reply| reply.trim().to_owned())
            .collect();
        assert!(replies.ends_with(&last), "{replies:?} does not end with {last:?}");
        self
    }

    fn call(&mut self, client: Client, commands: &str, last: &str) -> &mut Self {
        self.send(client, commands).expect(client, last)
    }

    /// Starts the clock while another client's command is half way through its round trip.
    fn behind(&mut self, command: &str) -> &mut Self {
        self.prepare(UNSHARDED, "SET x 1; DEL q h");
        self.send(Other, command).start(ROUND_TRIP / 2)
    }

    /// Times a job from its push to its arrival at a blocked worker.
    fn hand_off(&mut self, worker: Client) {
        self.prepare(UNSHARDED, "DEL q").send(worker, "BRPOP q 5");
        self.start(2 * REST)
            .send(Other, "LPUSH q job")
            .expect(worker, "[q job]");
    }

    /// Times a pop of a worker that has found its last jobs in the last of its queues.
    fn work_off_backlog(&mut self, database: u8) {
        let pop = "BRPOP high default q 1;";
        self.prepare(database, &format!("DEL q; LPUSH q job job job job; {}", pop.repeat(3)));
        self.call(Near, pop, "[q job]");
    }

    /// The median time of a pattern on disks whose syncs take so long.
    fn time(&mut self, pattern: fn(&mut Self), sync: Duration) -> Duration {
        for node in 0..3 {
            self.sim.set_disk_weather(node, |disk| {
                (disk.write, disk.sync, disk.jitter_percent) = (Duration::from_micros(1), sync, 0);
            });
        }
        let mut times = [(); 3].map(|()| {
            pattern(self);
            self.sim.elapsed().saturating_sub(self.started)
        });
        times.sort_unstable();
        times[1]
    }
}

fn shown(reply: &Resp) -> String {
    match reply {
        Resp::SimpleString(text) | Resp::BulkString(text) => String::from_utf8_lossy(text).into_owned(),
        Resp::Integer(number) => number.to_string(),
        Resp::Array(items) => format!("[{}]", items.iter().map(shown).collect::<Vec<_>>().join(" ")),
        Resp::Null => "nil".to_owned(),
        Resp::Error(error) => panic!("{error}"),
    }
}

#[test]
fn no_pattern_waits_for_more_round_trips_or_syncs_than_its_row_says() {
    let mut stage = Stage::new();
    let mut failures = Vec::new();
    for &(name, (most_trips, most_syncs), pattern) in PATTERNS {
        let without = stage.time(pattern, Duration::ZERO);
        let trips = without.div_duration_f64(ROUND_TRIP);
        let syncs = stage.time(pattern, SYNC).saturating_sub(without).div_duration_f64(SYNC);
        let row = format!("{name}: {trips:.2} round trips of {most_trips}, {syncs:.2} syncs of {most_syncs}");
        println!("{row}");
        if trips > most_trips + TOLERANCE || syncs > most_syncs + TOLERANCE {
            failures.push(row);
        } else if trips < 0.99 || (most_syncs >= 1.0 && syncs < 1.0 - TOLERANCE) {
            failures.push(format!("{row}: sooner than a majority can answer"));
        }
    }
    assert!(failures.is_empty(), "{failures:#?}");
}
