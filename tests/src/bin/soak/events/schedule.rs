//! A scheduled backup of long values. It runs inside a node, and so within that node's memory limit.

use std::thread;
use std::time::{Duration, Instant};

use generation_cluster_load::LoadError;
use generation_cluster_load::client::{block_on, connect_patiently};
use generation_sim::Dice;

use super::TIMEOUT;
use crate::site::{LONG_VALUES, Site};

const VALUES: u64 = 2;
const VALUE_BYTES: usize = 12 << 20;

const BACKUP_TIMEOUT: Duration = Duration::from_mins(5);

/// Writes long values, gives the first node a schedule, and restores them from its first backup. No second one falls into the run.
pub(super) fn back_up_long_values(site: &Site) -> Result<(), LoadError> {
    let failed = |error: generation_client::Error| LoadError::Client(error.to_string());
    block_on(async {
        let client = connect_patiently(&site.client_config(), TIMEOUT).await?;
        let database = client.in_database(LONG_VALUES).exactly_once();
        for (key, value) in entries() {
            database.put(key, value).await.map_err(failed)?;
        }
        site.reload_with(0, "[backup]\ndestination = '../../scheduled'\ninterval = '2d'")?;
        wait_for_backup(site)?;
        for (key, _) in entries() {
            database.delete(key).await.map_err(failed)?;
        }
        site.command(&format!(
            "backup restore scheduled --database {LONG_VALUES} --policy keep --allow-eviction"
        ))?;
        for (key, value) in entries() {
            let read = database.get(&key).await.map_err(failed)?;
            if read.value().is_none_or(|read| *read != value) {
                return Err(LoadError::Client(format!("{key} was not restored")));
            }
        }
        client.close().await;
        Ok(())
    })
}

fn entries() -> impl Iterator<Item = (String, Vec<u8>)> {
    (0..VALUES).map(|number| {
        let mut value = vec![0; VALUE_BYTES];
        Dice::new(number).fill(&mut value);
        (format!("long:{number}"), value)
    })
}

fn wait_for_backup(site: &Site) -> Result<(), LoadError> {
    let began = Instant::now();
    loop {
        match site.command("backup verify scheduled") {
            Err(_) if began.elapsed() < BACKUP_TIMEOUT => thread::sleep(Duration::from_secs(1)),
            outcome => return outcome.map(drop),
        }
    }
}
