//! `generation database`: the settings and figures of the numbered databases.

use std::fmt::Write as _;
use std::time::Duration;

use bytesize::ByteSize;
use generation_backup::databases::{self, ChangeError};
use generation_client::{Client, Error, Rejected};
use generation_engine::databases::{KeyPatterns, KeyRole, LeaseUse, Retention, Setting, WorkerKeys};
use generation_health::databases::{Listed, Report};
use generation_health::following::Following;
use generation_proto::cluster::Verb;
use generation_proto::keyspace::DATABASES;

use crate::connection::{Connection, administrative, block_on, positive_duration};
use crate::eviction::Consent;
use crate::{Exit, Failure, Globals, serve, shell};

/// Options of `generation database`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  \
    generation database list\n  \
    generation database set 1 --unsharded --policy no-evict    # locks, sessions and jobs\n  \
    generation database set 0 --quota 4GiB --reads session     # a cache\n\n\
    Without a controller, the same settings are under `[[databases]]` in the configuration file. A standalone node \
    in memory also takes them from this command, until it stops.")]
pub struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// Show the settings, shard and leader, keys, bytes, hits and evictions of database 0, and of the others that are set or used.
    List(List),
    /// Change a database's settings, and wait until every connected node applies them.
    Set(Set),
}

#[derive(Debug, clap::Args)]
struct List {
    #[command(flatten)]
    connection: Connection,
    /// Show all 16 databases.
    #[arg(long)]
    all: bool,
}

#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("settings").required(true).multiple(true))]
#[expect(clippy::struct_excessive_bools, reason = "they are the command's flags")]
struct Set {
    #[command(flatten)]
    connection: Connection,
    /// The database, from 0 to 15.
    #[arg(value_name = "N", value_parser = clap::value_parser!(u8).range(..=i64::from(DATABASES - 1)))]
    number: u8,
    /// Keep all its keys in one slot, so that every command, transaction and script is atomic over any keys. It must be empty, and
    /// must fit one node.
    #[arg(long, group = "settings", conflicts_with = "sharded")]
    unsharded: bool,
    /// Spread its keys over all shards. It must be empty.
    #[arg(long, group = "settings")]
    sharded: bool,
    /// Whether its entries may be evicted. `volatile` evicts only those with an expiry, and `default` follows the cluster's policy.
    #[arg(long, group = "settings", value_name = "evict|volatile|no-evict|default", value_parser = setting("policy"))]
    policy: Option<Setting>,
    /// The most that one copy of its entries may take. At the quota it evicts its own entries, or refuses writes.
    #[arg(long, group = "settings", value_name = "SIZE|none", value_parser = setting("quota"))]
    quota: Option<Setting>,
    /// How Redis and HTTP requests read it. `session` reads the connected node's replica, and sees every write that was acknowledged
    /// through that node.
    #[arg(long, group = "settings", value_name = "linearizable|session", value_parser = setting("reads"))]
    reads: Option<Setting>,
    /// Whether a leader answers its reads on a lease, which saves a round trip and trusts the rate of clocks. `default` is off in a
    /// store, and on in a cache. `cluster.lease_reads` overrides this.
    #[arg(long, group = "settings", value_name = "on|off|default", value_parser = setting("lease"))]
    lease: Option<Setting>,
    /// Keep an index of its keys, so that they can be listed in order, and a prefix is found without a scan of all keys. The index takes
    /// 8 bytes for each key.
    #[arg(long, group = "settings", conflicts_with = "unordered")]
    ordered: bool,
    /// Drop the index of its keys.
    #[arg(long, group = "settings")]
    unordered: bool,
    /// The keys with which the workers of its queues keep their books, and which may therefore exceed a full quota. Commas separate the
    /// patterns, and each may begin and end with `*`.
    #[arg(long, group = "settings", value_name = "PATTERNS|default|none", value_parser = patterns(KeyRole::Bookkeeping))]
    worker_keys: Option<KeyPatterns>,
    /// The keys that hold the results of its jobs. They may exceed a full quota as far as workers have taken jobs.
    #[arg(long, group = "settings", value_name = "PATTERNS|default|none", value_parser = patterns(KeyRole::Result))]
    result_keys: Option<KeyPatterns>,
    /// Give up an import that follows a server: keys expire and are evicted again, and the import cannot be resumed.
    #[arg(long, group = "settings", conflicts_with_all = ["unsharded", "sharded", "policy", "quota", "reads", "lease", "ordered", "unordered", "worker_keys", "result_keys"])]
    unfollow: bool,
    #[command(flatten)]
    consent: Consent,
    /// How long to wait for the nodes to apply the change.
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = positive_duration)]
    wait: Duration,
}

fn setting(name: &'static str) -> impl Fn(&str) -> Result<Setting, String> + Clone {
    move |value| Setting::parse(name, value).map_err(|expected| format!("expected {expected}"))
}

fn patterns(role: KeyRole) -> impl Fn(&str) -> Result<KeyPatterns, String> + Clone {
    move |value| KeyPatterns::parse(role, value).map_err(|expected| format!("expected {expected}"))
}

/// Runs `generation database`.
pub fn run(args: &Args, globals: &Globals) -> Result<Exit, Failure> {
    let connection = match &args.command {
        Command::List(list) => &list.connection,
        Command::Set(set) => &set.connection,
    };
    block_on(async {
        let client = connection.connect_for_data().await?;
        let result = match &args.command {
            Command::List(list) => list.run(&client, globals).await,
            Command::Set(set) => set.run(&client, globals).await,
        };
        client.close().await;
        result
    })
}

impl List {
    async fn run(&self, client: &Client, globals: &Globals) -> Result<Exit, Failure> {
        let report = Report::take(client).await.map_err(administrative)?;
        let rows: Vec<_> = if self.all {
            (0..DATABASES).map(|number| (number, report.database(number))).collect()
        } else {
            report.in_use().collect()
        };
        let printed = print(client, &rows, &report, globals)?;
        let pruning: Vec<u64> = report.pruning_shards().collect();
        if !pruning.is_empty() {
            let shards = generation_health::survey::shards(pruning);
            eprintln!(
                "warning: a split is still removing entries from {shards}, so the keys and bytes of sharded \
                 databases are too high until it ends"
            );
        }
        let missing: Vec<u64> = report
            .missing_shards(client.known_map().shards.len() as u16)
            .map(u64::from)
            .collect();
        if missing.is_empty() {
            return Ok(printed);
        }
        let shards = generation_health::survey::shards(missing);
        let message = format!("the figures lack {shards}, of which no replica responds; see `generation status`");
        Err(Failure::new(Exit::Unavailable, message))
    }
}

impl Set {
    async fn run(&self, client: &Client, globals: &Globals) -> Result<Exit, Failure> {
        if self.unfollow {
            databases::set_followed(client, self.number, false, self.wait)
                .await
                .map_err(unchanged)?;
            let report = Report::take(client).await.map_err(administrative)?;
            return print(client, &[(self.number, report.database(self.number))], &report, globals);
        }
        // A node keeps trying to reach the controller after the client's timeout, so a change that it is sent would end in doubt.
        let has_controller = match client.ask_cluster(None, Verb::Progress, &[]).await {
            Err(Error::Rejected(Rejected::InvalidArgument(_))) => false,
            answer => answer.map(|_| true).map_err(administrative)?,
        };
        let placement = (self.unsharded || self.sharded).then_some(Setting::Unsharded(self.unsharded));
        let settings: Vec<Setting> = [placement, self.policy, self.quota, self.reads, self.lease, self.order()]
            .into_iter()
            .flatten()
            .collect();
        self.consent.check_database(client, self.number, &settings).await?;
        let config = self.connection.config_option()?;
        let changing = async {
            let listed = databases::change(client, self.number, &settings, self.wait).await?;
            let mut has_changed = !settings.is_empty();
            for (role, patterns) in self.key_patterns() {
                match databases::change_worker_keys(client, self.number, (role, patterns), self.wait).await {
                    Ok(()) => has_changed = true,
                    Err(error) if has_changed => return Err(ChangeError::InDoubt(error.to_string())),
                    Err(error) => return Err(error),
                }
            }
            let report = Report::take(client).await;
            Ok((listed, report.map_err(|error| ChangeError::InDoubt(error.to_string()))?))
        };
        let (listed, report) = changing.await.map_err(|error| match error {
            // Without a controller, only a node that keeps nothing takes settings.
            ChangeError::Failed(Error::Rejected(Rejected::InvalidArgument(_))) if !has_controller => {
                let message = "this cluster has no controller: put the settings under `[[databases]]` in the configuration file of every \
                    node, and restart the nodes";
                Failure::new(Exit::Rejected, message)
            }
            ChangeError::NotEmpty { .. } => {
                let commands = self.commands_to_move_keys(config.as_deref());
                let message = format!("{error}. Use another database, or stop its clients and move the keys:\n  {commands}");
                Failure::new(Exit::Rejected, message)
            }
            error => unchanged(error),
        })?;
        print(client, &[(self.number, listed)], &report, globals)
    }

    fn order(&self) -> Option<Setting> {
        (self.ordered || self.unordered).then_some(Setting::Ordered(self.ordered))
    }

    /// The patterns that the options give.
    fn key_patterns(&self) -> impl Iterator<Item = (KeyRole, &KeyPatterns)> {
        let options = KeyRole::ALL.into_iter().zip([&self.worker_keys, &self.result_keys]);
        options.filter_map(|(role, patterns)| Some((role, patterns.as_ref()?)))
    }

    /// Shell commands that empty the database, make this whole change, and put the keys back. `config` selects the cluster.
    fn commands_to_move_keys(&self, config: Option<&str>) -> String {
        let number = self.number;
        let placement = Setting::Unsharded(self.unsharded).text().1;
        let settings = [self.policy, self.quota, self.reads, self.lease]
            .into_iter()
            .flatten()
            .map(Setting::text);
        let patterns = self
            .key_patterns()
            .map(|(role, patterns)| (role.name(), patterns.text()));
        let mut change = format!("database set {number} --{placement}");
        for (name, value) in settings.chain(patterns) {
            // Writing to a string does not fail.
            let _ = write!(change, " --{}={}", name.replace('_', "-"), shell::quoted(value));
        }
        if self.order().is_some() {
            change.push_str(if self.ordered { " --ordered" } else { " --unordered" });
        }
        let commands = [
            format!("kv export database-{number}.ndjson --database {number}"),
            format!("kv delete --all --database {number}"),
            change,
            format!("kv import database-{number}.ndjson --database {number}"),
        ];
        let config = config.map_or_default(|option| format!(" {option}"));
        commands
            .map(|command| format!("generation {command}{config}"))
            .join(" &&\n  ")
    }
}

/// The failure of a change of settings.
pub(crate) fn unchanged(error: ChangeError) -> Failure {
    match error {
        ChangeError::Refused(_) | ChangeError::NotEmpty { .. } => Failure::new(Exit::Rejected, error.to_string()),
        ChangeError::Failed(error) => administrative(error),
        ChangeError::InDoubt(message) => {
            Failure::new(Exit::InDoubt, message).in_doubt("see `generation database list`, or repeat the command")
        }
    }
}

fn print(client: &Client, rows: &[(u8, Listed)], report: &Report, globals: &Globals) -> Result<Exit, Failure> {
    let map = client.known_map();
    let mut text = String::new();
    let mut footnotes = Footnotes::default();
    let titles = [
        "database",
        "placement",
        "leader",
        "policy",
        "quota",
        "reads",
        "keys",
        "used",
        "hits",
        "misses",
        "evicted",
        "lease",
        "ordered",
    ];
    let mut lines = vec![titles.map(str::to_owned)];
    for (number, listed) in rows {
        let shard = listed.shard(&map);
        let mut json = listed.json(*number, &map);
        let keys = report.worker_keys(*number);
        let is_for_queues = listed.settings.retention == Retention::NoEvict || keys != WorkerKeys::default();
        for role in KeyRole::ALL {
            json[role.name()] = keys.get(role).iter().collect();
            if is_for_queues {
                footnotes.add(*number, role, keys.get(role).text());
            }
        }
        // Writing to a string does not fail.
        let _ = writeln!(text, "{json}");
        let [placement, policy, quota, reads, _, ordered] = listed.settings.settings().map(|setting| setting.text().1);
        lines.push([
            number.to_string(),
            shard.map_or(placement.clone(), |shard| format!("{placement} (shard {shard})")),
            listed
                .leader(&map)
                .map_or_else(|| "-".to_owned(), |node| format!("node {node}")),
            policy,
            quota,
            reads,
            listed.keys.to_string(),
            ByteSize::b(listed.used_bytes).display().iec().to_string(),
            listed.hits.to_string(),
            listed.misses.to_string(),
            listed.evictions.to_string(),
            lease_text(listed),
            ordered,
        ]);
    }
    if !globals.json {
        let followed = rows
            .iter()
            .filter_map(|(number, listed)| Following::of(*number, listed));
        text = table(&lines) + &footnotes.text();
        text.extend(followed.map(|following| following.text() + "\n"));
    }
    serve::print(&text)
}

/// Whether a database is read on leases, and its setting if that does not say so.
fn lease_text(listed: &Listed) -> String {
    let in_force = if listed.is_leased { "on" } else { "off" };
    match listed.settings.lease {
        LeaseUse::Default => format!("{in_force} (default)"),
        set if set.name() == in_force => in_force.to_owned(),
        set => format!("{in_force} (set to {})", set.name()),
    }
}

/// The key patterns below the table, each with the databases that have it.
#[derive(Default)]
struct Footnotes(Vec<((KeyRole, String), Vec<String>)>);

impl Footnotes {
    fn add(&mut self, number: u8, role: KeyRole, patterns: String) {
        let note = (role, patterns);
        match self.0.iter_mut().find(|(known, _)| *known == note) {
            Some((_, numbers)) => numbers.push(number.to_string()),
            None => self.0.push((note, vec![number.to_string()])),
        }
    }

    fn text(&self) -> String {
        let mut text = String::from(if self.0.is_empty() { "" } else { "\n" });
        for ((role, patterns), numbers) in &self.0 {
            let name = role.name().replace('_', " ");
            let plural = if numbers.len() > 1 { "s" } else { "" };
            let _ = writeln!(text, "{name} of database{plural} {}: {patterns}", numbers.join(", "));
        }
        text
    }
}

fn table<const N: usize>(lines: &[[String; N]]) -> String {
    let widths: [usize; N] = std::array::from_fn(|place| lines.iter().map(|line| line[place].len()).max().unwrap_or(0));
    let line = |cells: &[String; N]| {
        let cells: Vec<String> = cells
            .iter()
            .zip(widths)
            .map(|(cell, width)| format!("{cell:width$}"))
            .collect();
        cells.join("  ").trim_end().to_owned() + "\n"
    };
    lines.iter().map(line).collect()
}
