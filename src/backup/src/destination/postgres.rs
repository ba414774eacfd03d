//! Backups in Postgres.
//!
//! A backup's entries are copied into a table of its own, one transaction a shard. One last transaction stores the manifest and
//! attaches that table as a partition of `entries`, so a query sees all of a backup or nothing. Removal drops the table.
//!
//! The files of an encrypted backup lie in such a table too, in pieces, with a file's number in place of a shard's. That table is never
//! attached, and the views skip the backups that the table `encrypted` lists.
//!
//! Every transaction that changes a backup locks its row of `backups` first, so they cannot deadlock. No connection is kept between
//! calls, except by an upload, which opens a new one after any failure.

mod passfile;
mod rows;
mod schema;
mod session;
mod settings;
mod tls;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use async_trait::async_trait;
use futures_util::{StreamExt, TryStreamExt, stream};
use generation_health::BackupId;
use tokio_postgres::error::SqlState;
use tokio_postgres::types::Type;

use self::schema::Schema;
use self::session::Session;
use self::settings::Settings;
use super::common::{
    Env, MAX_MANIFEST_LEN, MAX_RECENCY_LEN, already_exists, check_manifest, corrupt, no_such_backup, removed_meanwhile,
    too_long,
};
use super::{Batches, Chunks, Destination, Items, Stored, Upload};
use crate::{Error, Item};

/// A schema in a database.
#[derive(Clone)]
pub(super) struct Postgres {
    settings: Arc<Settings>,
    schema: Schema,
}

impl Postgres {
    /// `url` is without its scheme.
    pub(super) fn new(url: &str, env: Env<'_>) -> Result<Self, Error> {
        let settings = Settings::new(url, env)?;
        Ok(Self {
            schema: Schema::new(&settings.schema)?,
            settings: Arc::new(settings),
        })
    }

    /// A session in a transaction, or `None` if the schema was never created.
    async fn existing(&self) -> Result<Option<Session>, Error> {
        let session = Session::connect(&self.settings).await?;
        session.begin().await?;
        if self.schema.exists(&session).await? {
            return Ok(Some(session));
        }
        session.commit().await?;
        Ok(None)
    }
}

impl fmt::Display for Postgres {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.settings.fmt(f)
    }
}

#[async_trait]
impl Destination for Postgres {
    async fn begin(&self, id: &BackupId) -> Result<Box<dyn Upload>, Error> {
        let schema = &self.schema;
        let session = Session::connect(&self.settings).await?;
        schema.create(&session).await?;
        session.begin().await?;
        let insert = format!("INSERT INTO {schema}.backups (id) VALUES ($1) ON CONFLICT DO NOTHING RETURNING id");
        if session.query(&insert, &[(&id.as_str(), Type::TEXT)]).await?.is_empty() {
            return Err(already_exists(self, id));
        }
        session.execute(&schema.create_partition(id)).await?;
        session.commit().await?;
        Ok(Box::new(PostgresUpload {
            place: self.clone(),
            id: id.clone(),
            session: Some(session),
            attempted: BTreeSet::new(),
            written: BTreeMap::new(),
            is_encrypted: false,
        }))
    }

    async fn list(&self) -> Result<Vec<Stored>, Error> {
        let Some(session) = self.existing().await? else {
            return Ok(Vec::new());
        };
        let select = format!(
            "SELECT id, manifest IS NOT NULL FROM {}.backups ORDER BY id",
            self.schema
        );
        let rows = session.query(&select, &[]).await?;
        session.commit().await?;
        let stored = rows.iter().filter_map(|row| {
            Some(Stored {
                id: row.try_get::<_, &str>(0).ok()?.parse().ok()?,
                complete: row.try_get(1).ok()?,
            })
        });
        Ok(stored.collect())
    }

    async fn manifest(&self, id: &BackupId) -> Result<Vec<u8>, Error> {
        let session = self.existing().await?.ok_or_else(|| no_such_backup(self, id))?;
        let select = format!(
            "SELECT CASE WHEN octet_length(manifest) <= {MAX_MANIFEST_LEN} THEN manifest END
             FROM {}.backups WHERE id = $1 AND manifest IS NOT NULL",
            self.schema
        );
        let manifest = session
            .value::<Option<String>>(&select, &[(&id.as_str(), Type::TEXT)])
            .await?;
        session.commit().await?;
        let manifest = manifest.ok_or_else(|| no_such_backup(self, id))?;
        Ok(manifest
            .ok_or_else(|| too_long(self.part(id, None), MAX_MANIFEST_LEN))?
            .into_bytes())
    }

    async fn read(&self, id: &BackupId, shard: u16) -> Result<Batches<'static>, Error> {
        let schema = &self.schema;
        let part = self.part(id, Some(shard));
        let session = self.existing().await?.ok_or_else(|| no_such_backup(self, id))?;
        let select = format!(
            "SELECT (SELECT entries FROM {schema}.shards WHERE backup = id AND shard = $2)
             FROM {schema}.backups WHERE id = $1 AND manifest IS NOT NULL"
        );
        let count = session
            .value::<Option<i64>>(&select, &[(&id.as_str(), Type::TEXT), (&i32::from(shard), Type::INT4)])
            .await?;
        let count = count.ok_or_else(|| no_such_backup(self, id))?;
        let count = count.ok_or_else(|| corrupt(&part, "the shard is missing"))?;

        // A new table has no statistics, without which the planner may scan and sort all of it before it sends a row.
        session
            .execute("SET LOCAL enable_seqscan = off; SET LOCAL enable_sort = off")
            .await?;
        let extension = if schema.is_extended(&session).await? {
            rows::READ_EXTENSION
        } else {
            crate::old_formats::DEFAULT_COLUMNS
        };
        let copy = format!(
            "COPY (SELECT {}, {extension} FROM {} WHERE shard = {shard} ORDER BY position) TO STDOUT (FORMAT binary)",
            rows::READ_COLUMNS,
            schema.partition(id)
        );
        let messages = match session.timed(session.client().copy_out(&copy)).await? {
            Err(error) if error.code() == Some(&SqlState::UNDEFINED_TABLE) => {
                return Err(corrupt(part, "the table is missing"));
            }
            result => result.map_err(|error| session.failed(&error))?,
        };
        Ok(rows::read(session, messages, part, count).boxed())
    }

    async fn read_file(&self, id: &BackupId, number: u16) -> Result<Chunks<'static>, Error> {
        let batches = self.read(id, number).await?;
        let part = self.part(id, Some(number));
        let entries = batches.map_ok(|batch| stream::iter(batch).map(Ok::<_, Error>));
        let pieces = entries
            .try_flatten()
            .map(move |entry| rows::piece_of(entry?).ok_or_else(|| corrupt(&part, "a row is not a piece of a file")));
        Ok(pieces.boxed())
    }

    fn part(&self, id: &BackupId, shard: Option<u16>) -> String {
        match shard {
            Some(shard) => format!("shard {shard} in table {} of {self}", self.schema.partition(id)),
            None => format!("the manifest of {id} in table {}.backups of {self}", self.schema),
        }
    }

    async fn recency(&self, id: &BackupId, shard: u16) -> Result<Vec<u8>, Error> {
        let schema = &self.schema;
        let part = self.recency_part(id, shard);
        let session = self.existing().await?.ok_or_else(|| no_such_backup(self, id))?;
        if !schema.has_table(&session, "recency").await? {
            return Err(corrupt(part, "the table is missing"));
        }
        let select = format!(
            "SELECT (SELECT substr(levels, 1, {MAX_RECENCY_LEN} + 1) FROM {schema}.recency WHERE backup = id AND shard = $2)
             FROM {schema}.backups WHERE id = $1 AND manifest IS NOT NULL"
        );
        let levels = session
            .value::<Option<Vec<u8>>>(&select, &[(&id.as_str(), Type::TEXT), (&i32::from(shard), Type::INT4)])
            .await?;
        session.commit().await?;
        match levels.ok_or_else(|| no_such_backup(self, id))? {
            None => Err(corrupt(part, "the row is missing")),
            Some(levels) if levels.len() > MAX_RECENCY_LEN => Err(too_long(part, MAX_RECENCY_LEN)),
            Some(levels) => Ok(levels),
        }
    }

    fn recency_part(&self, id: &BackupId, shard: u16) -> String {
        format!("shard {shard} of {id} in table {}.recency of {self}", self.schema)
    }

    async fn remove(&self, id: &BackupId) -> Result<(), Error> {
        let Some(session) = self.existing().await? else {
            return Ok(());
        };
        let schema = &self.schema;
        let table = self.schema.partition(id);
        let remove = format!("DELETE FROM {schema}.backups WHERE id = '{id}'; DROP TABLE IF EXISTS {table}");
        session.execute(&remove).await?;
        session.commit().await
    }

    async fn protected(&self) -> Result<BTreeSet<BackupId>, Error> {
        let Some(session) = self.existing().await? else {
            return Ok(BTreeSet::new());
        };
        let mut rows = Vec::new();
        if self.schema.has_table(&session, "protected").await? {
            let select = format!("SELECT backup FROM {}.protected", self.schema);
            rows = session.query(&select, &[]).await?;
        }
        session.commit().await?;
        let ids = rows
            .iter()
            .filter_map(|row| row.try_get::<_, &str>(0).ok()?.parse().ok());
        Ok(ids.collect())
    }

    async fn set_protected(&self, id: &BackupId, is_protected: bool) -> Result<(), Error> {
        let schema = &self.schema;
        let session = self.existing().await?.ok_or_else(|| no_such_backup(self, id))?;
        if !schema.has_table(&session, "protected").await? {
            session.execute(&schema.create_protected()).await?;
        }
        let lock = format!("SELECT FROM {schema}.backups WHERE id = '{id}' AND manifest IS NOT NULL FOR UPDATE");
        if session.query(&lock, &[]).await?.is_empty() {
            return Err(no_such_backup(self, id));
        }
        let change = if is_protected {
            format!("INSERT INTO {schema}.protected VALUES ('{id}') ON CONFLICT DO NOTHING")
        } else {
            format!("DELETE FROM {schema}.protected WHERE backup = '{id}'")
        };
        session.execute(&change).await?;
        session.commit().await
    }
}

struct PostgresUpload {
    place: Postgres,
    id: BackupId,
    /// The connection, while it is known to be outside a transaction.
    session: Option<Session>,
    /// Shards that may have rows: a commit whose answer was lost may have taken effect.
    attempted: BTreeSet<u16>,
    /// The number of entries of each shard that was stored.
    written: BTreeMap<u16, i64>,
    /// Whether the table `encrypted` lists it.
    is_encrypted: bool,
}

impl PostgresUpload {
    /// Starts a transaction that holds the backup's row, so that it is not removed meanwhile.
    async fn transaction(&mut self) -> Result<Session, Error> {
        let session = match self.session.take() {
            // The server or a proxy may have closed an idle connection.
            Some(session) if session.begin().await.is_ok() => session,
            _ => {
                let session = Session::connect(&self.place.settings).await?;
                session.begin().await?;
                session
            }
        };
        let lock = format!("SELECT FROM {}.backups WHERE id = $1 FOR UPDATE", self.place.schema);
        if session
            .query(&lock, &[(&self.id.as_str(), Type::TEXT)])
            .await?
            .is_empty()
        {
            return Err(removed_meanwhile(&self.place, &self.id));
        }
        Ok(session)
    }
}

#[async_trait]
impl Upload for PostgresUpload {
    async fn write_items(&mut self, shard: u16, entries: Items<'_>) -> Result<(), Error> {
        let session = self.transaction().await?;
        let id = &self.id;
        let schema = &self.place.schema;
        let table = schema.partition(id);
        if !self.attempted.insert(shard) {
            session
                .execute(&format!("DELETE FROM {table} WHERE shard = {shard}"))
                .await?;
        }

        let count = rows::write(&session, &table, shard, entries).await?;
        let record = format!(
            "INSERT INTO {schema}.shards (backup, shard, entries) VALUES ('{id}', {shard}, {count})
             ON CONFLICT (backup, shard) DO UPDATE SET entries = excluded.entries"
        );
        session.execute(&record).await?;
        session.commit().await?;
        self.written.insert(shard, count);
        self.session = Some(session);
        Ok(())
    }

    async fn write_file(&mut self, number: u16, chunks: Chunks<'_>) -> Result<(), Error> {
        if !self.is_encrypted {
            let session = self.transaction().await?;
            self.place.schema.mark_encrypted(&session, &self.id).await?;
            session.commit().await?;
            self.session = Some(session);
            self.is_encrypted = true;
        }
        let entries = chunks.map_ok(|piece| Item::Batch(vec![rows::entry_of(piece)]));
        self.write_items(number, entries.boxed()).await
    }

    async fn write_recency(&mut self, shard: u16, levels: Vec<u8>) -> Result<(), Error> {
        let session = self.transaction().await?;
        let id = &self.id;
        let schema = &self.place.schema;
        if !schema.has_table(&session, "recency").await? {
            session.execute(&schema.create_recency()).await?;
        }
        let insert = format!(
            "INSERT INTO {schema}.recency (backup, shard, levels) VALUES ('{id}', {shard}, $1)
             ON CONFLICT (backup, shard) DO UPDATE SET levels = excluded.levels"
        );
        session.query(&insert, &[(&levels, Type::BYTEA)]).await?;
        session.commit().await?;
        self.session = Some(session);
        Ok(())
    }

    async fn commit(mut self: Box<Self>, manifest: Vec<u8>) -> Result<(), Error> {
        check_manifest(&manifest)?;
        let manifest = String::from_utf8(manifest).map_err(|_| Error::Usage("the manifest is not UTF-8".to_owned()))?;
        let session = self.transaction().await?;
        let id = &self.id;
        let schema = &self.place.schema;

        // After a failover to an asynchronous standby, transactions that were acknowledged can be gone.
        let shards: Vec<i32> = self.written.keys().copied().map(i32::from).collect();
        let counts: Vec<i64> = self.written.values().copied().collect();
        let lost = format!(
            "SELECT * FROM unnest($2::integer[], $3::bigint[])
             EXCEPT SELECT shard, entries FROM {schema}.shards WHERE backup = $1"
        );
        if !session
            .query(
                &lost,
                &[
                    (&id.as_str(), Type::TEXT),
                    (&shards, Type::INT4_ARRAY),
                    (&counts, Type::INT8_ARRAY),
                ],
            )
            .await?
            .is_empty()
        {
            return Err(Error::Unavailable(format!(
                "{} has lost shards of backup {id} that it had stored; start a new backup",
                self.place
            )));
        }

        let update = format!("UPDATE {schema}.backups SET manifest = $2, completed_at = now() WHERE id = $1");
        session
            .query(&update, &[(&id.as_str(), Type::TEXT), (&manifest, Type::TEXT)])
            .await?;
        if !self.is_encrypted {
            session.execute(&schema.attach_partition(id)).await?;
        }
        session.commit().await
    }
}
