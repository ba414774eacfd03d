//! The tables and the views, their names, and their version.
//!
//! The schema's name is the only text from the user that reaches a statement, and it is quoted here. Backup ids have a fixed
//! alphabet without quotes, and go into statements as literals.

use std::fmt;

use generation_health::BackupId;
use generation_proto::collection::Kind;
use tokio_postgres::types::Type;

use super::session::Session;
use crate::{Entry, Error, old_formats};

const VERSION: i32 = 1;
/// Postgres truncates longer names.
const MAX_NAME_LEN: usize = 63;
/// The advisory lock under which a schema is created.
const CREATION_LOCK: i64 = i64::from_be_bytes(*b"GENBACKP");
/// Later expiry times, shortly before the end of `timestamptz` in the year 294276, show as `infinity`.
const MAX_TIMESTAMP_MS: u64 = 9_000_000_000_000_000;

/// A schema's name. It displays as a quoted identifier.
#[derive(Clone)]
pub(super) struct Schema(String);

impl Schema {
    pub(super) fn new(name: &str) -> Result<Self, Error> {
        if name.len() > MAX_NAME_LEN || name.starts_with("pg_") {
            return Err(Error::Usage(format!(
                "the name of a PostgreSQL schema has at most {MAX_NAME_LEN} bytes and does not begin with pg_"
            )));
        }
        Ok(Self(name.to_owned()))
    }

    /// Whether the tables are there. It fails if they are of another version.
    pub(super) async fn exists(&self, session: &Session) -> Result<bool, Error> {
        if !self.has_table(session, "backup_schema").await? {
            return Ok(false);
        }
        let select = format!("SELECT version FROM {self}.backup_schema ORDER BY version DESC LIMIT 1");
        match session.value::<i32>(&select, &[]).await? {
            Some(VERSION) => Ok(true),
            Some(version) if version > VERSION => Err(Error::Usage(format!(
                "schema {self} of {session} has version {version}, and this version of Generation knows version {VERSION}; \
                 use a newer one, or another ?schema="
            ))),
            _ => Err(Error::Corrupt {
                part: format!("table {self}.backup_schema of {session}"),
                problem: "it holds no valid version".to_owned(),
            }),
        }
    }

    pub(super) async fn has_table(&self, session: &Session, name: &str) -> Result<bool, Error> {
        // The catalogue is queried as a table: a lookup through its cache can miss what was committed while we waited for a lock.
        let find = "SELECT FROM pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace
                    WHERE n.nspname = $1 AND c.relname = $2";
        let found = session
            .query(find, &[(&self.0, Type::TEXT), (&name, Type::TEXT)])
            .await?;
        Ok(!found.is_empty())
    }

    /// The statements that create the table of protected backups. Its foreign key stops every release from removing one.
    pub(super) fn create_protected(&self) -> String {
        format!(
            r#"SELECT pg_advisory_xact_lock({CREATION_LOCK});
            CREATE TABLE IF NOT EXISTS {self}.protected (backup text COLLATE "C" PRIMARY KEY REFERENCES {self}.backups)"#
        )
    }

    /// The statements that create the table of recency levels. Its foreign key makes every release remove them with their backup.
    pub(super) fn create_recency(&self) -> String {
        format!(
            r#"SELECT pg_advisory_xact_lock({CREATION_LOCK});
            CREATE TABLE IF NOT EXISTS {self}.recency (
                backup text COLLATE "C" REFERENCES {self}.backups ON DELETE CASCADE,
                shard integer,
                levels bytea NOT NULL,
                PRIMARY KEY (backup, shard)
            )"#
        )
    }

    /// Hides a backup from the views. The first call creates the table for that, whose foreign key lets every release remove the backup.
    pub(super) async fn mark_encrypted(&self, session: &Session, id: &BackupId) -> Result<(), Error> {
        if !self.has_table(session, "encrypted").await? {
            let create = format!(
                r#"SELECT pg_advisory_xact_lock({CREATION_LOCK});
                CREATE TABLE IF NOT EXISTS {self}.encrypted (
                    backup text COLLATE "C" PRIMARY KEY REFERENCES {self}.backups ON DELETE CASCADE
                )"#
            );
            session.execute(&create).await?;
            self.create_views(session).await?;
        }
        let insert = format!("INSERT INTO {self}.encrypted VALUES ('{id}') ON CONFLICT DO NOTHING");
        session.execute(&insert).await
    }

    /// Whether `entries` has the columns for databases and pins.
    pub(super) async fn is_extended(&self, session: &Session) -> Result<bool, Error> {
        self.has_column(session, "entries", "database").await
    }

    async fn has_column(&self, session: &Session, table: &str, column: &str) -> Result<bool, Error> {
        let find = "SELECT FROM pg_catalog.pg_attribute a JOIN pg_catalog.pg_class c ON c.oid = a.attrelid
                    JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace
                    WHERE n.nspname = $1 AND c.relname = $2 AND a.attname = $3";
        let found = session
            .query(
                find,
                &[(&self.0, Type::TEXT), (&table, Type::TEXT), (&column, Type::TEXT)],
            )
            .await?;
        Ok(!found.is_empty())
    }

    /// Creates what is missing, in a transaction of its own.
    pub(super) async fn create(&self, session: &Session) -> Result<(), Error> {
        session.begin().await?;
        session
            .execute(&format!("SELECT pg_advisory_xact_lock({CREATION_LOCK})"))
            .await?;
        if !self.exists(session).await? {
            // CREATE SCHEMA IF NOT EXISTS needs the right to create schemas, even if an administrator has prepared this one.
            let find = "SELECT FROM pg_catalog.pg_namespace WHERE nspname = $1";
            if session.query(find, &[(&self.0, Type::TEXT)]).await?.is_empty() {
                session.execute(&format!("CREATE SCHEMA {self}")).await?;
            }
            session.execute(&self.definition()).await?;
        }
        if !self.is_extended(session).await? {
            session.execute(&old_formats::add_columns(self)).await?;
        }
        if !self.has_column(session, "latest_all", "type").await? {
            self.create_views(session).await?;
        }
        session.commit().await
    }

    /// The qualified name of the table with a backup's entries.
    pub(super) fn partition(&self, id: &BackupId) -> String {
        format!(
            "{self}.entries_{}",
            id.as_str().replace(['.', '-'], "_").to_ascii_lowercase()
        )
    }

    /// The statement that creates that table. Its check lets it be attached without a scan.
    pub(super) fn create_partition(&self, id: &BackupId) -> String {
        let table = self.partition(id);
        format!(
            "CREATE TABLE {table} (LIKE {self}.entries, CHECK (backup = '{id}'), PRIMARY KEY (shard, position));
             ALTER TABLE {table} ALTER backup SET DEFAULT '{id}'"
        )
    }

    /// The statement that makes that table's rows part of `entries`.
    pub(super) fn attach_partition(&self, id: &BackupId) -> String {
        let table = self.partition(id);
        format!("ALTER TABLE {self}.entries ATTACH PARTITION {table} FOR VALUES IN ('{id}')")
    }

    fn definition(&self) -> String {
        format!(
            r#"CREATE TABLE {self}.backup_schema (version integer PRIMARY KEY);
            INSERT INTO {self}.backup_schema VALUES ({VERSION});
            CREATE TABLE {self}.backups (
                id text COLLATE "C" PRIMARY KEY,
                started_at timestamptz NOT NULL DEFAULT now(),
                completed_at timestamptz,
                manifest text
            );
            CREATE TABLE {self}.shards (
                backup text COLLATE "C" REFERENCES {self}.backups ON DELETE CASCADE,
                shard integer,
                entries bigint NOT NULL,
                PRIMARY KEY (backup, shard)
            );
            CREATE TABLE {self}.entries (
                backup text COLLATE "C" NOT NULL,
                shard integer NOT NULL,
                position bigint NOT NULL,
                version bigint NOT NULL,
                expires_at_ms numeric(20),
                key bytea NOT NULL,
                value bytea NOT NULL,
                database smallint,
                pinned boolean
            ) PARTITION BY LIST (backup)"#
        )
    }

    /// Creates or replaces the views. A collection has one row, that of its [first part](crate::Entry).
    async fn create_views(&self, session: &Session) -> Result<(), Error> {
        let part = Entry::PART;
        let kinds = Kind::ALL.map(Kind::name).join(",");
        let unencrypted = if self.has_table(session, "encrypted").await? {
            format!("id NOT IN (SELECT backup FROM {self}.encrypted)")
        } else {
            "true".to_owned()
        };
        let create = format!(
            "CREATE OR REPLACE VIEW {self}.latest_all AS
                SELECT coalesce(database, 0) % {part} AS database, key, CASE WHEN database >= {part} THEN NULL ELSE value END AS value, version,
                    CASE WHEN expires_at_ms > {MAX_TIMESTAMP_MS} THEN timestamptz 'infinity'
                        ELSE to_timestamp(div(expires_at_ms, 1000)) + mod(expires_at_ms, 1000) * interval '1 millisecond'
                    END AS expires_at,
                    expires_at_ms, coalesce(pinned, false) AS pinned, shard, backup,
                    CASE WHEN database >= {part} THEN ('{{{kinds}}}'::text[])[get_byte(value, 0)] ELSE 'string' END AS type
                FROM {self}.entries
                WHERE backup = (SELECT max(id) FROM {self}.backups WHERE manifest IS NOT NULL AND {unencrypted})
                    AND (coalesce(database, 0) < {part} OR substr(value, 3, 4) = decode('00000000', 'hex'));
            CREATE OR REPLACE VIEW {self}.latest AS
                SELECT key, value, version, expires_at, expires_at_ms, shard, backup, type FROM {self}.latest_all WHERE database = 0"
        );
        session.execute(&create).await
    }
}

impl fmt::Display for Schema {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "\"{}\"", self.0.replace('"', "\"\""))
    }
}
