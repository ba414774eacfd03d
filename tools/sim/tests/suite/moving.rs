//! Redis connections that move to the core of their unsharded database.

use std::collections::BTreeSet;
use std::time::Duration;

use generation_sim::{NodeSetup, Resp, RespConnection, Sim, Weather};

use crate::common::{Mutant, guards_against};

const CORES: u16 = 4;

/// More commands than a new connection sends before it moves, and than one that has moved once does.
const FEW: usize = 12;
const MANY: usize = 300;

/// A standalone node whose databases 1 and 2 are unsharded, on different cores.
fn node(seed: u64) -> Sim {
    let mut setup = NodeSetup {
        cores: CORES,
        shards: CORES,
        redis_timeout: Some(Duration::from_secs(10)),
        ..NodeSetup::default()
    };
    (setup.databases[1].is_unsharded, setup.databases[2].is_unsharded) = (true, true);
    let mut sim = Sim::new(seed, Weather::default());
    sim.node(&setup);
    sim.run_for(Duration::from_secs(1));
    sim
}

fn send(sim: &mut Sim, connection: RespConnection, command: &str) {
    connection.send(sim, &command.split(' ').collect::<Vec<_>>());
}

fn text(sim: &mut Sim, connection: RespConnection) -> String {
    match sim.until(|sim| connection.reply(sim)) {
        Resp::SimpleString(text) | Resp::BulkString(text) => String::from_utf8(text).unwrap(),
        Resp::Integer(number) => number.to_string(),
        other => format!("{other:?}"),
    }
}

fn call(sim: &mut Sim, connection: RespConnection, command: &str) -> String {
    send(sim, connection, command);
    text(sim, connection)
}

fn connect(sim: &mut Sim, core: u16, database: u8) -> RespConnection {
    let connection = RespConnection::open(sim, 0, 0, core);
    assert_eq!(text(sim, connection), "OK");
    assert_eq!(call(sim, connection, &format!("SELECT {database}")), "OK");
    connection
}

/// Sends so many commands, one after the other. Returns the core that has the connection afterwards.
fn work(sim: &mut Sim, connection: RespConnection, count: usize) -> u16 {
    let first: usize = call(sim, connection, "INCR counter").parse().unwrap();
    for next in first + 1..first + count {
        assert_eq!(call(sim, connection, "INCR counter"), next.to_string());
    }
    sim.until(|sim| connection.core(sim))
}

/// The core of a database.
fn home(sim: &mut Sim, database: u8) -> u16 {
    let connection = connect(sim, 0, database);
    work(sim, connection, FEW)
}

#[test]
fn a_connection_follows_its_database_and_stays_the_same_client() {
    let mut sim = node(1);
    let homes = [1, 2].map(|database| home(&mut sim, database));
    assert_ne!(homes[0], homes[1]);
    for core in 0..CORES {
        let connection = connect(&mut sim, core, 0);
        assert_eq!(work(&mut sim, connection, FEW), core);
        call(&mut sim, connection, "CLIENT SETNAME worker");
        let id = call(&mut sim, connection, "CLIENT ID");
        for (database, count, expected) in [(1, FEW, homes[0]), (2, MANY, homes[1]), (0, 2 * MANY, core)] {
            call(&mut sim, connection, &format!("SELECT {database}"));
            assert_eq!(work(&mut sim, connection, count), expected);
            let line = call(&mut sim, connection, "CLIENT INFO");
            for field in [format!("id={id}"), format!("db={database}"), "name=worker".to_owned()] {
                assert!(line.split_whitespace().any(|own| own == field), "{field}: {line}");
            }
        }
    }
}

#[test]
fn a_connection_stays_while_it_watches_or_tracks() {
    let mut sim = node(1);
    let home = home(&mut sim, 1);
    let away = (home + 1) % CORES;
    for (begin, end) in [("WATCH key", "UNWATCH"), ("CLIENT TRACKING ON", "CLIENT TRACKING OFF")] {
        let connection = connect(&mut sim, away, 1);
        assert_eq!(call(&mut sim, connection, begin), "OK");
        assert_eq!(work(&mut sim, connection, FEW), away);
        assert_eq!(call(&mut sim, connection, end), "OK");
        assert_eq!(work(&mut sim, connection, FEW), home);
    }
}

#[test]
fn commands_about_clients_find_each_moving_connection_once() {
    guards_against(Mutant::VisitMissesMove, || {
        for seed in 0..48 {
            let mut sim = node(seed);
            sim.shuffle_tasks();
            let administrator = connect(&mut sim, seed as u16 % CORES, 0);
            let workers: Vec<_> = (0..8).map(|number| connect(&mut sim, number % CORES, 1)).collect();
            for worker in &workers {
                work(&mut sim, *worker, 6);
            }
            // Each worker moves after this command. The administrator's comes at the same instant, behind a few that take some turns.
            for worker in &workers {
                send(&mut sim, *worker, "INCR counter");
            }
            let delays = seed as usize / 8 % 3;
            let lists = seed < 24;
            for _ in 0..delays {
                send(&mut sim, administrator, "DBSIZE");
            }
            send(
                &mut sim,
                administrator,
                if lists {
                    "CLIENT LIST"
                } else {
                    "CLIENT KILL TYPE normal"
                },
            );
            let reply = (0..=delays)
                .map(|_| text(&mut sim, administrator))
                .collect::<Vec<_>>()
                .remove(delays);
            if lists {
                let ids: BTreeSet<_> = reply.lines().filter_map(|line| line.split(' ').next()).collect();
                assert_eq!((ids.len(), reply.lines().count()), (9, 9), "seed {seed}: {reply}");
            } else {
                assert_eq!(reply, "8", "seed {seed}");
                sim.until(|sim| workers.iter().all(|worker| worker.is_closed(sim)).then_some(()));
            }
        }
    });
}
