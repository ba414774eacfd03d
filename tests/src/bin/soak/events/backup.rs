//! A backup by the command line, and a restore from it.

use generation_cluster_load::LoadError;
use generation_cluster_load::client::{block_on, connect_patiently};

use super::TIMEOUT;
use crate::site::{ARCHIVE, RESTORED, Site};

/// The entries of the archive, and how many are written or read at a time.
const ARCHIVED: usize = 20_000;
const BATCH: usize = 200;

/// Backs the whole cluster up, and restores a database that does not change beside itself.
pub(super) fn back_up_and_restore(site: &Site) -> Result<(), LoadError> {
    let failed = |error: generation_client::Error| LoadError::Client(error.to_string());
    let keys: Vec<String> = (0..ARCHIVED).map(|number| format!("archive:{number}")).collect();
    block_on(async {
        let client = connect_patiently(&site.client_config(), TIMEOUT).await?;
        let archive = client.in_database(ARCHIVE).exactly_once();
        for keys in keys.chunks(BATCH) {
            for written in archive.multi_put(keys.iter().map(|key| (key, key))).await {
                written.map_err(failed)?;
            }
        }
        client.close().await;
        Ok(())
    })?;
    site.command("backup create backups")?;
    // The cache has taken all free memory.
    site.command(&format!(
        "backup restore backups --database {ARCHIVE} --into-database {RESTORED} --policy keep --allow-eviction"
    ))?;
    block_on(async {
        let client = connect_patiently(&site.client_config(), TIMEOUT).await?;
        let restored = client.in_database(RESTORED);
        for keys in keys.chunks(BATCH) {
            for (key, read) in keys.iter().zip(restored.multi_get(keys).await) {
                if read
                    .map_err(failed)?
                    .value()
                    .is_none_or(|value| value != key.as_bytes())
                {
                    return Err(LoadError::Client(format!("{key} was not restored")));
                }
            }
        }
        client.close().await;
        Ok(())
    })
}
