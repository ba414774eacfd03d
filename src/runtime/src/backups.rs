//! The thread that runs a node's backup schedule. It is a client of the node, and shares only its report with the cores.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use generation_backup::CreateOptions;
use generation_backup::destination::Destination;
use generation_backup::schedule::{Schedule, State};
use generation_client::{Client, ClientBuilder};
use generation_env::types::config::{CoreConfig, ScheduleReport};
use generation_host::config::{Backup, Config};
use tokio::sync::oneshot;

/// The thread's nice value, so that compression yields to the cores.
const NICE: i32 = 10;

/// How long a shard may be unavailable before a backup fails.
const UNAVAILABLE_TIMEOUT: Duration = Duration::from_mins(1);

/// A node's schedule, which runs until it is replaced or this is dropped. A backup that is running then stays incomplete.
pub(crate) struct Backups {
    node: u64,
    client: ClientBuilder,
    data_dir: PathBuf,
    /// The report of the running schedule.
    state: Arc<Mutex<Option<State>>>,
    /// Ends the schedule's thread when it is dropped.
    stop: Option<oneshot::Sender<()>>,
}

impl Backups {
    /// Prepares for the node that listens on `address`. No schedule runs yet.
    pub(crate) fn new(config: &Config, core: &CoreConfig, address: SocketAddr) -> Self {
        Self {
            node: core.node,
            client: own_client(config, core, address).name("generation-backup"),
            data_dir: config.data_dir.clone(),
            state: Arc::default(),
            stop: None,
        }
    }

    /// Reads the report of whichever schedule runs. It is empty if none does.
    pub(crate) fn report(&self) -> ScheduleReport {
        let state = Arc::clone(&self.state);
        Arc::new(move || {
            let state = state.lock().unwrap_or_else(PoisonError::into_inner);
            state.as_ref().map_or_default(State::encode)
        })
    }

    /// Replaces the schedule, or ends it if there is no destination. On an error the present one goes on.
    pub(crate) fn schedule(
        &mut self,
        backup: &Backup,
        destination: Option<Arc<dyn Destination>>,
    ) -> std::io::Result<()> {
        let schedule = destination.map(|destination| Schedule {
            node: self.node,
            client: self.client.clone(),
            destination,
            interval: backup.interval,
            retention: backup.retention(),
            options: CreateOptions {
                rate: backup.bytes_per_s(),
                timeout: UNAVAILABLE_TIMEOUT,
                recipients_file: backup.recipients_file.clone(),
                allow_unencrypted: backup.allow_unencrypted,
            },
            data_dir: self.data_dir.clone(),
            state: State::default(),
        });
        let state = schedule.as_ref().map(|schedule| schedule.state.clone());
        self.stop = schedule.map(spawn).transpose()?;
        *self.state.lock().unwrap_or_else(PoisonError::into_inner) = state;
        Ok(())
    }
}

/// A client of the node that listens on `address`, with that node's certificate.
pub(crate) fn own_client(config: &Config, core: &CoreConfig, mut address: SocketAddr) -> ClientBuilder {
    match address.ip() {
        IpAddr::V4(Ipv4Addr::UNSPECIFIED) => address.set_ip(Ipv4Addr::LOCALHOST.into()),
        IpAddr::V6(Ipv6Addr::UNSPECIFIED) => address.set_ip(Ipv6Addr::LOCALHOST.into()),
        _ => {}
    }
    let files = config.tls_files();
    Client::builder()
        .cluster(&core.cluster)
        .seed(address.to_string())
        .transport(generation_client::Transport::Udp)
        .ca(files.ca)
        .certificate(files.certificate)
        .key(files.key)
}

/// Runs a schedule until the result is dropped.
fn spawn(schedule: Schedule) -> std::io::Result<oneshot::Sender<()>> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let (stop, stopped) = oneshot::channel();
    std::thread::Builder::new().name("backup".into()).spawn(move || {
        // Linux keeps the value for each thread, and the threads that this one starts inherit it.
        if let Err(error) = rustix::process::setpriority_process(Some(rustix::thread::gettid()), NICE) {
            tracing::debug!(%error, "cannot lower the priority of backups");
        }
        runtime.block_on(async {
            tokio::select! {
                () = schedule.run() => {}
                _ = stopped => {}
            }
        });
        runtime.shutdown_background();
    })?;
    Ok(stop)
}
