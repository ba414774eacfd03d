//! More writes, and more new connections, than the nodes can take at once. The applications go on beside them.

use std::cell::Cell;
use std::sync::Barrier;
use std::thread;
use std::time::{Duration, Instant};

use futures_util::StreamExt as _;
use futures_util::future::try_join_all;
use futures_util::stream::FuturesUnordered;
use generation_client::Error;
use generation_cluster_load::LoadError;
use generation_cluster_load::client::{block_on, connect_patiently};
use redis::Connection;
use rustix::process::{Resource, getrlimit, nice, setrlimit};

use crate::site::{CACHE, Site};

/// The writers together offer 64 MiB in each timeout.
const WRITERS: u32 = 4_096;
const VALUE_BYTES: usize = 16 << 10;
const WRITE_TIMEOUT: Duration = Duration::from_secs(1);

/// The overload lasts for so many periods, and writes must succeed in each.
const PERIODS: usize = 3;
const PERIOD_SECONDS: u64 = 10;

/// Clients that connect at the same moment.
const REDIS_CLIENTS: usize = 1_500;
const NATIVE_CLIENTS: usize = 100;

/// How long such a client keeps trying, and the timeout of each attempt of a native one.
const STORM_TIMEOUT: Duration = Duration::from_mins(1);
const READ_TIMEOUT: Duration = Duration::from_secs(5);

const BACKOFF: Duration = Duration::from_millis(100);

/// Overloads the cache with writes.
pub(super) fn overload(site: &Site) -> Result<(), LoadError> {
    let written = [const { Cell::new(0_u64) }; PERIODS];
    let refused = Cell::new(0_u64);
    let in_doubt = Cell::new(0_u64);
    block_on(async {
        let client = connect_patiently(&site.client_config(), WRITE_TIMEOUT).await?;
        let began = Instant::now();
        let value = vec![b'o'; VALUE_BYTES];
        let write = async |writer: u32| {
            tokio::time::sleep(WRITE_TIMEOUT * writer / WRITERS).await;
            while let Some(period) = written.get((began.elapsed().as_secs() / PERIOD_SECONDS) as usize) {
                let pause = tokio::time::sleep(BACKOFF);
                let count = match client.put(format!("overload:{writer}"), value.clone()).await {
                    Ok(_) => period,
                    Err(Error::InDoubt(_)) => &in_doubt,
                    Err(_) => &refused,
                };
                count.set(count.get() + 1);
                pause.await;
            }
        };
        (0..WRITERS).map(write).collect::<FuturesUnordered<_>>().count().await;
        client.close().await;
        Ok(())
    })?;
    let written = written.map(Cell::into_inner);
    let refused = refused.get();
    let in_doubt = in_doubt.get();
    println!("         written in each {PERIOD_SECONDS} s: {written:?}; {refused} refused, {in_doubt} in doubt");
    if written.contains(&0) {
        return Err(LoadError::Client(format!("no write succeeded for {PERIOD_SECONDS} s")));
    }
    if refused == 0 {
        return Err(LoadError::Client("no write was refused: raise WRITERS".to_owned()));
    }
    Ok(())
}

/// Connects many clients at once, as a failover does. Each must be served while the others keep their connections.
pub(super) fn reconnect(site: &Site) -> Result<(), LoadError> {
    let mut files = getrlimit(Resource::Nofile);
    files.current = files.maximum;
    let raised = setrlimit(Resource::Nofile, files).map_err(std::io::Error::from);
    raised.map_err(LoadError::system("cannot raise the limit on open files"))?;
    let start = &Barrier::new(REDIS_CLIENTS + 1);
    thread::scope(|scope| {
        let threads: Vec<_> = (0..REDIS_CLIENTS)
            .map(|number| scope.spawn(move || connect_to_redis(site, number, start)))
            .collect();
        start.wait();
        connect_natively(site)?;
        let connections = threads
            .into_iter()
            .map(|thread| thread.join().expect("no client panics"));
        connections.collect::<Result<Vec<_>, _>>().map(drop)
    })
}

fn connect_to_redis(site: &Site, number: usize, start: &Barrier) -> Result<Connection, LoadError> {
    // On Linux this lowers only the thread. So many would otherwise take the CPUs from the nodes and from the router between them.
    let lowered = nice(19).map_err(std::io::Error::from);
    start.wait();
    lowered.map_err(LoadError::system("cannot lower a thread's priority"))?;
    let began = Instant::now();
    loop {
        let served = crate::load::connect(site, number, CACHE).and_then(|mut connection| {
            redis::cmd("GET").arg("absent").exec(&mut connection)?;
            Ok(connection)
        });
        match served {
            Err(_) if began.elapsed() < STORM_TIMEOUT => thread::sleep(BACKOFF),
            outcome => return outcome.map_err(|error| LoadError::Client(error.to_string())),
        }
    }
}

fn connect_natively(site: &Site) -> Result<(), LoadError> {
    let began = Instant::now();
    let connect = async |number| {
        let client = connect_patiently(&site.client_config(), READ_TIMEOUT).await?;
        while let Err(error) = client.get(format!("absent:{number}")).await {
            if began.elapsed() > STORM_TIMEOUT {
                return Err(LoadError::Client(error.to_string()));
            }
            tokio::time::sleep(BACKOFF).await;
        }
        Ok(client)
    };
    block_on(async { try_join_all((0..NATIVE_CLIENTS).map(connect)).await.map(drop) })
}
